//! The checked contents of a set of files, and the handle that replaces them when the files change.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};

use crate::certificate::{Certificate, Holder, NODE_MARK, public_key};
use crate::chain::Side;
use crate::client_authorities::ClientAuthorities;
use crate::files::{self, FileError, Files};
use crate::host_name::is_valid_for_host;
use crate::provider::load_key;
use crate::rules::{Duty, Role, Rules};
use crate::trust::Trust;
use crate::verify::{ClientCheck, NodeCheck};

const HTTP2: &[u8] = b"h2";
/// What to do about a certificate that expires.
pub const RENEW: &str = "renew it with `calamus pki renew`, or at the authority that issued it";

/// The current contents of a set of files. Clones share them.
#[derive(Clone)]
pub struct Tls(Arc<Mutex<Arc<Material>>>);

impl Tls {
    /// Reads and checks the files.
    ///
    /// # Errors
    /// If a file is unreadable or malformed, the key belongs to another certificate, or a
    /// certificate has expired. For a node, also if its peers would reject the certificate.
    pub fn load(files: Files, role: Role) -> Result<Tls, FileError> {
        Tls::load_for(files, role.into(), Rules::default())
    }

    /// As [`Tls::load`], for any duty and with limits on the other side.
    ///
    /// # Errors
    /// As [`Tls::load`].
    pub fn load_for(files: Files, duty: Duty, rules: Rules) -> Result<Tls, FileError> {
        let contents = read_all(&files)?;
        let material = Material::new(files, duty, rules, contents)?;
        Ok(Tls(Arc::new(Mutex::new(Arc::new(material)))))
    }

    /// The contents for new connections.
    #[must_use]
    pub fn current(&self) -> Arc<Material> {
        self.0.lock().expect("no panic while held").clone()
    }

    /// Reads the files again, and takes them up if they have changed and pass `check`. Returns
    /// whether it did.
    ///
    /// # Errors
    /// As [`Tls::load`], or the error of `check`. The earlier contents stay in use.
    pub fn reload(
        &self,
        check: impl FnOnce(&Material) -> Result<(), FileError>,
    ) -> Result<bool, FileError> {
        let old = self.current();
        let contents = read_all(&old.files)?;
        if contents == old.contents {
            return Ok(false);
        }
        let new = Material::new(
            old.files.clone(),
            old.duty,
            old.trust.rules.clone(),
            contents,
        )?;
        check(&new)?;
        *self.0.lock().expect("no panic while held") = Arc::new(new);
        Ok(true)
    }

    pub(crate) fn is_same(&self, other: &Tls) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.current().files.fmt(f)
    }
}

/// The bytes of each file.
type Contents = BTreeMap<PathBuf, Vec<u8>>;

fn read_all(files: &Files) -> Result<Contents, FileError> {
    files
        .all()
        .map(|path| Ok((path.clone(), files::read(path)?)))
        .collect()
}

/// One version of a set of files.
pub struct Material {
    files: Files,
    pub(crate) duty: Duty,
    contents: Contents,
    own: Option<Own>,
    /// What outgoing connections present, if it is not `own`.
    caller: Option<Own>,
    trust: Arc<Trust>,
    pub(crate) client_config: Arc<ClientConfig>,
    server_config: Option<Arc<ServerConfig>>,
    server_config_for_any: Option<Arc<ServerConfig>>,
}

struct Own {
    /// The holder's certificate, then the intermediate ones.
    chain: Vec<Certificate>,
    key: Arc<CertifiedKey>,
}

impl Material {
    fn new(
        files: Files,
        duty: Duty,
        rules: Rules,
        contents: Contents,
    ) -> Result<Material, FileError> {
        let mut trust = Trust::new(rules);
        if let Some(path) = &files.authorities {
            trust.add_authorities(path, &contents[path])?;
        } else if duty != Duty::Server && !trust.rules.takes_any_server {
            trust.add_system_authorities();
        }
        if let Some(path) = &files.revocations {
            trust.add_revocations(path, &contents[path])?;
        }
        let trust = Arc::new(trust);

        let load = |(certificate, key): &(PathBuf, PathBuf)| Own::new(certificate, key, &contents);
        let own = files.own.as_ref().map(load).transpose()?;
        let caller = files.caller.as_ref().map(load).transpose()?;
        let client_config = client_config(&trust, duty, caller.as_ref().or(own.as_ref()));
        let (server_config, server_config_for_any) = match &own {
            Some(own) if duty != Duty::Client => (
                Some(server_config(&trust, client_check(&trust, duty), own)),
                Some(server_config(&trust, Some(any_client(&trust, duty)), own)),
            ),
            _ => (None, None),
        };

        let material = Material {
            files,
            duty,
            contents,
            own,
            caller,
            trust,
            client_config,
            server_config,
            server_config_for_any,
        };
        if duty == Duty::Node {
            material.check_as_peers_would()?;
        }
        Ok(material)
    }

    fn check_as_peers_would(&self) -> Result<(), FileError> {
        let authorities = self
            .files
            .authorities
            .as_deref()
            .unwrap_or(Path::new(files::AUTHORITIES));
        let (Some(own), Some(path)) = (&self.own, self.files.certificate()) else {
            let next =
                "pass a directory that `calamus pki node` has made, or --tls-cert and --tls-key";
            return Err(FileError::new(
                authorities,
                "a node also needs a certificate and a key",
                next,
            ));
        };

        let holder = &own.chain[0].holder;
        if !holder.is_node() {
            let next = format!(
                "use the files from `calamus pki node`; another authority must issue the subject \
                 OU={NODE_MARK}, CN=<the node's name>, or CN={NODE_MARK} for all nodes; for the \
                 certificates of an etcd, use --peer-cert-file and --cert-file"
            );
            return Err(FileError::new(
                path,
                format!(
                    "it is the certificate of {}, not of a node",
                    own.chain[0].describe_holder()
                ),
                next,
            ));
        }

        for side in [Side::Server, Side::Client] {
            if let Err(why) = self.check(&own.key.cert, side, SystemTime::now()) {
                let next = format!(
                    "check that {} holds its authority and that intermediate certificates follow \
                     it, or have it issued again",
                    authorities.display()
                );
                return Err(FileError::new(path, why, next));
            }
        }
        Ok(())
    }

    /// The files that this was read from.
    #[must_use]
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// The holder's certificate, if there is one.
    #[must_use]
    pub fn certificate(&self) -> Option<&Certificate> {
        self.own.as_ref().map(|own| &own.chain[0])
    }

    /// The certificate that expires first among the holder's, the intermediate ones and their
    /// authority's.
    #[must_use]
    pub fn first_to_expire(&self) -> Option<&Certificate> {
        self.needed().into_iter().min_by_key(|one| one.expires)
    }

    /// Of the same certificates, the one with the earliest [`Certificate::renew_by`].
    #[must_use]
    pub fn first_to_renew(&self) -> Option<&Certificate> {
        self.needed().into_iter().min_by_key(|one| one.renew_by())
    }

    /// The certificates without which the holder cannot connect.
    fn needed(&self) -> Vec<&Certificate> {
        let mut all = Vec::new();
        for Own { chain, .. } in self.own.iter().chain(&self.caller) {
            let last = chain.last().expect("a chain has its holder");
            let issuer = Holder::Authority(last.issuer.clone());
            let issuers = self
                .trust
                .authorities
                .iter()
                .filter(|one| one.holder == issuer);
            all.extend(chain);
            all.extend(issuers.max_by_key(|one| one.expires));
        }
        all
    }

    /// Checks that the certificate fits the node `name`, and the `host` at which clients reach it.
    ///
    /// # Errors
    /// Fails if the certificate names another node, or is not valid for the host.
    pub fn check_fits(&self, name: Option<&str>, host: Option<&str>) -> Result<(), FileError> {
        let (Some(own), Some(path)) = (&self.own, self.files.certificate()) else {
            return Ok(());
        };
        let certificate = &own.chain[0];
        let has_name = certificate.is_replica || matches!(certificate.holder, Holder::Node(_));
        if has_name
            && let Some(name) = name
            && certificate.holder.name() != name
        {
            let holder = certificate.describe_holder();
            let why = format!("it is the certificate of {holder}, and this is {name:?}");
            return Err(FileError::new(path, why, "give each node its own files"));
        }

        let Some(host) = host else {
            return Ok(());
        };
        if is_valid_for_host(&own.key.cert[0], host) {
            return Ok(());
        }
        let why = format!(
            "it is valid for {}, and this node advertises {host}",
            certificate.host_list()
        );
        let next = format!(
            "issue it again with `calamus pki node DIR NAME --host {host}`, or change --advertise"
        );
        Err(FileError::new(path, why, next))
    }

    /// The configuration for accepting connections; `None` for a client. Except for
    /// [`Duty::Server`] it lets any certificate through, so the caller must pass the client's to
    /// [`Self::check_client`].
    #[must_use]
    pub fn server_config(&self) -> Option<Arc<ServerConfig>> {
        self.server_config.clone()
    }

    /// As [`Self::server_config`], but it asks for a certificate of any authority and lets each
    /// through, also for [`Duty::Server`]. The caller must check it.
    #[must_use]
    pub fn server_config_for_any_authority(&self) -> Option<Arc<ServerConfig>> {
        self.server_config_for_any.clone()
    }

    /// Whether the files name authorities for the other side.
    #[must_use]
    pub fn has_authorities(&self) -> bool {
        !self.trust.authorities.is_empty()
    }

    /// Whether the files trust one of `authorities`.
    #[must_use]
    pub fn trusts_any_of(&self, authorities: &ClientAuthorities) -> bool {
        let other = authorities.trust();
        other.is_ok_and(|other| self.trust.overlaps(&other))
    }

    /// Checks the chain that a client presented at the time `at`, and returns the client's
    /// certificate.
    ///
    /// # Errors
    /// Why the chain does not lead to a trusted authority, is revoked, or has no allowed name.
    pub fn check_client(
        &self,
        chain: &[CertificateDer<'_>],
        at: SystemTime,
    ) -> Result<Certificate, String> {
        self.check(chain, Side::Client, at)
    }

    /// Whether a trusted authority has issued this chain for a client, even if it is revoked or has
    /// no allowed name.
    #[must_use]
    pub fn knows_client(&self, chain: &[CertificateDer<'_>], at: SystemTime) -> bool {
        let Some((first, rest)) = chain.split_first() else {
            return false;
        };
        self.trust
            .check_chain(first, rest, Side::Client, at)
            .is_ok()
    }

    /// Whether this chain would also be trusted if a server presented it, for some host.
    #[must_use]
    pub fn trusts_as_server(&self, chain: &[CertificateDer<'_>], at: SystemTime) -> bool {
        self.check(chain, Side::Server, at)
            .is_ok_and(|certificate| !certificate.hosts.is_empty())
    }

    fn check(
        &self,
        chain: &[CertificateDer<'_>],
        side: Side,
        at: SystemTime,
    ) -> Result<Certificate, String> {
        let (first, rest) = chain.split_first().ok_or("the certificate is malformed")?;
        self.trust.check(first, rest, side, at)
    }
}

impl Own {
    fn new(certificate: &Path, key: &Path, contents: &Contents) -> Result<Own, FileError> {
        let found = files::certificates(certificate, &contents[certificate])?;
        let (ders, mut chain): (Vec<_>, Vec<_>) = found.into_iter().unzip();
        chain[0] = Certificate::parse_holder(&ders[0]).expect("it has been parsed before");
        if chain[0].expires < SystemTime::now() {
            return Err(FileError::new(
                certificate,
                format!("it {}", chain[0].expiry()),
                RENEW,
            ));
        }

        let key_der = files::key(key, &contents[key])?;
        let Some(signing_key) = load_key(&key_der) else {
            let next = "use P-256, P-384, P-521, Ed25519, or RSA of 2048 to 4096 bits";
            return Err(FileError::new(key, "its type is not supported", next));
        };
        if signing_key.public_key() != public_key(&ders[0]) {
            let why = format!(
                "it is the key of another certificate than {}",
                certificate.display()
            );
            let next = "copy both files from the same place; a holder's certificate comes first in \
                        its file";
            return Err(FileError::new(key, why, next));
        }
        Ok(Own {
            chain,
            key: Arc::new(CertifiedKey::new(ders, signing_key)),
        })
    }

    fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(SingleCertAndKey::from(self.key.clone()))
    }
}

fn client_config(trust: &Arc<Trust>, duty: Duty, own: Option<&Own>) -> Arc<ClientConfig> {
    let protocols = &trust.rules.protocols;
    let builder = ClientConfig::builder_with_provider(protocols.provider())
        .with_protocol_versions(&protocols.versions())
        .expect("each version has a suite")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NodeCheck {
            trust: trust.clone(),
            caller: duty,
        }));
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(own.resolver()),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![HTTP2.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// `None` if clients are not asked for a certificate.
fn client_check(trust: &Arc<Trust>, duty: Duty) -> Option<ClientCheck> {
    if trust.authorities.is_empty() {
        return None;
    }
    let is_mandatory = duty == Duty::Server;
    Some(ClientCheck {
        hints: trust.hints(),
        is_mandatory,
        required: is_mandatory.then(|| trust.clone()),
    })
}

fn any_client(trust: &Trust, duty: Duty) -> ClientCheck {
    ClientCheck {
        hints: Vec::new(),
        is_mandatory: duty == Duty::Server && !trust.authorities.is_empty(),
        required: None,
    }
}

fn server_config(trust: &Trust, clients: Option<ClientCheck>, own: &Own) -> Arc<ServerConfig> {
    let protocols = &trust.rules.protocols;
    let builder = ServerConfig::builder_with_provider(protocols.provider())
        .with_protocol_versions(&protocols.versions())
        .expect("each version has a suite");
    let builder = match clients {
        Some(check) => builder.with_client_cert_verifier(Arc::new(check)),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(own.resolver());
    config.alpn_protocols = vec![HTTP2.to_vec(), b"http/1.1".to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}
