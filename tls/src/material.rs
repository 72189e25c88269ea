//! The checked contents of a set of files, and the handle that replaces them when the files change.

use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, Error, RootCertStore, ServerConfig};

use crate::certificate::{Certificate, Holder, NODE_MARK};
use crate::files::{self, FileError, Files};
use crate::verify::{KeyCheck, NodeCheck, PROVIDER, check_server, explain, is_valid_for, server_name};

const HTTP2: &[u8] = b"h2";
const RENEW: &str = "renew it with `calamus pki renew`, or at the authority that issued it";

/// The part that a process plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It accepts connections, and calls its peers. It needs a node's certificate.
    Node,
    /// It calls nodes, with or without a certificate.
    Client,
}

/// The current contents of a set of files. Clones share them.
#[derive(Clone)]
pub struct Tls(Arc<Mutex<Arc<Material>>>);

impl Tls {
    /// Reads and checks the files.
    ///
    /// # Errors
    /// If a file is unreadable or malformed, the key belongs to another certificate, or a certificate has expired. For
    /// a node, also if its peers would reject the certificate.
    pub fn load(files: Files, role: Role) -> Result<Tls, FileError> {
        let contents = read_all(&files)?;
        Ok(Tls(Arc::new(Mutex::new(Arc::new(Material::new(files, role, contents)?)))))
    }

    /// The contents for new connections.
    #[must_use]
    pub fn current(&self) -> Arc<Material> {
        self.0.lock().expect("no panic while held").clone()
    }

    /// Reads the files again, and takes them up if they have changed and pass `check`. Returns whether it did.
    ///
    /// # Errors
    /// As [`Tls::load`], or the error of `check`. The earlier contents stay in use.
    pub fn reload(&self, check: impl FnOnce(&Material) -> Result<(), FileError>) -> Result<bool, FileError> {
        let old = self.current();
        let contents = read_all(&old.files)?;
        if contents == old.contents {
            return Ok(false);
        }
        let new = Material::new(old.files.clone(), old.role, contents)?;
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

/// The bytes of the authorities, the certificate and the key.
type Contents = [Vec<u8>; 3];

fn read_all(files: &Files) -> Result<Contents, FileError> {
    let read = |path: Option<&Path>| path.map_or(Ok(Vec::new()), files::read);
    Ok([files::read(&files.authorities)?, read(files.certificate())?, read(files.key())?])
}

/// One version of a set of files.
pub struct Material {
    files: Files,
    pub(crate) role: Role,
    contents: Contents,
    authorities: Vec<Certificate>,
    own: Option<Own>,
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
    pub(crate) client_config: Arc<ClientConfig>,
    server_config: Option<Arc<ServerConfig>>,
}

struct Own {
    /// The holder's certificate, then the intermediate ones.
    chain: Vec<Certificate>,
    key: Arc<CertifiedKey>,
}

impl Material {
    fn new(files: Files, role: Role, contents: Contents) -> Result<Material, FileError> {
        let (roots, authorities) = trust(&files.authorities, &contents[0])?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), PROVIDER.clone()).build();
        let clients = clients.expect("there is an authority");
        let own = files.own.as_ref().map(|(certificate, key)| Own::new(certificate, key, &contents)).transpose()?;
        let key = own.as_ref().map(|own| &own.key);
        let client_config = client_config(NodeCheck { roots: roots.clone(), caller: role }, key);
        let server_config = key.filter(|_| role == Role::Node).map(|key| server_config(&roots, key));
        let material =
            Material { files, role, contents, authorities, own, roots, clients, client_config, server_config };
        if role == Role::Node {
            material.check_as_peers_would()?;
        }
        Ok(material)
    }

    fn check_as_peers_would(&self) -> Result<(), FileError> {
        let (Some(own), Some(path)) = (&self.own, self.files.certificate()) else {
            let next = "pass a directory that `calamus pki node` has made, or --tls-cert and --tls-key";
            return Err(FileError::new(&self.files.authorities, "a node also needs a certificate and a key", next));
        };
        let holder = &own.chain[0].holder;
        if !holder.is_node() {
            let next = format!(
                "use the files from `calamus pki node`; another authority must issue the subject OU={NODE_MARK}, \
                 CN=<the node's name>, or CN={NODE_MARK} for all nodes"
            );
            return Err(FileError::new(path, format!("it is the certificate of {holder}, not of a node"), next));
        }
        let (first, rest, now) = (&own.key.cert[0], &own.key.cert[1..], UnixTime::now());
        let checked = check_server(&self.roots, first, rest, now);
        checked.and_then(|()| self.clients.verify_client_cert(first, rest, now).map(drop)).map_err(|error| {
            let next = format!(
                "check that {} holds its authority and that intermediate certificates follow it, or have it issued again",
                self.files.authorities.display()
            );
            FileError::new(path, format!("the certificate {}", explain(&error, &own.chain[0])), next)
        })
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

    /// The certificate that expires first among the holder's, the intermediate ones and their authority's.
    #[must_use]
    pub fn first_to_expire(&self) -> Option<&Certificate> {
        let chain = &self.own.as_ref()?.chain;
        let issuer = Holder::Authority(chain.last()?.issuer.clone());
        let authority = self.authorities.iter().filter(|one| one.holder == issuer).max_by_key(|one| one.expires);
        chain.iter().chain(authority).min_by_key(|one| one.expires)
    }

    /// Checks that the certificate fits the node `name`, and the `host` at which clients reach it.
    ///
    /// # Errors
    /// Fails if the certificate names another node, or is not valid for the host.
    pub fn check_fits(&self, name: Option<&str>, host: Option<&str>) -> Result<(), FileError> {
        let (Some(own), Some(path)) = (&self.own, self.files.certificate()) else { return Ok(()) };
        let certificate = &own.chain[0];
        if let (Holder::Node(named), Some(name)) = (&certificate.holder, name)
            && named != name
        {
            let why = format!("it is the certificate of the node {named:?}, and this is {name:?}");
            return Err(FileError::new(path, why, "give each node its own files"));
        }
        let is_covered = |host: &&str| server_name(host).is_some_and(|host| is_valid_for(&own.key.cert[0], &host));
        let Some(host) = host.filter(|host| !is_covered(host)) else { return Ok(()) };
        let why = format!("it is valid for {}, and this node advertises {host}", certificate.host_list());
        let next = format!("issue it again with `calamus pki node DIR NAME --host {host}`, or change --advertise");
        Err(FileError::new(path, why, next))
    }

    /// The configuration for accepting connections; `None` for a client. It lets any certificate through, so the caller
    /// must pass the client's to [`Self::check_client`].
    #[must_use]
    pub fn server_config(&self) -> Option<Arc<ServerConfig>> {
        self.server_config.clone()
    }

    /// Checks the chain that a client presented at the time `at`, and returns the client's certificate.
    ///
    /// # Errors
    /// Why the chain does not lead to a trusted authority.
    pub fn check_client(&self, chain: &[CertificateDer<'_>], at: SystemTime) -> Result<Certificate, String> {
        let malformed = || "the certificate is malformed".to_owned();
        let (first, rest) = chain.split_first().ok_or_else(malformed)?;
        let parsed = Certificate::parse(first).ok_or_else(malformed)?;
        let at = UnixTime::since_unix_epoch(at.duration_since(UNIX_EPOCH).unwrap_or_default());
        match self.clients.verify_client_cert(first, rest, at) {
            Ok(_) => Ok(parsed),
            Err(error) => Err(format!("the certificate {}", explain(&error, &parsed))),
        }
    }
}

fn trust(path: &Path, bytes: &[u8]) -> Result<(Arc<RootCertStore>, Vec<Certificate>), FileError> {
    let (mut roots, mut authorities) = (RootCertStore::empty(), Vec::new());
    let found = files::certificates(path, bytes)?;
    // rustls ignores the dates of an authority, and most other clients do not.
    for (der, parsed) in found.iter().filter(|(_, parsed)| parsed.expires > SystemTime::now()) {
        roots.add(der.clone()).map_err(|error| FileError::new(path, error, "remove that certificate from the file"))?;
        authorities.push(parsed.clone());
    }
    if authorities.is_empty() {
        let why = format!("the certificate of {} {}", found[0].1.holder, found[0].1.expiry());
        return Err(FileError::new(path, why, "replace the authority: see `calamus pki rotate`"));
    }
    Ok((Arc::new(roots), authorities))
}

impl Own {
    fn new(certificate: &Path, key: &Path, [_, certificate_bytes, key_bytes]: &Contents) -> Result<Own, FileError> {
        let (ders, chain): (Vec<_>, Vec<_>) = files::certificates(certificate, certificate_bytes)?.into_iter().unzip();
        if chain[0].expires < SystemTime::now() {
            return Err(FileError::new(certificate, format!("it {}", chain[0].expiry()), RENEW));
        }
        let certified = CertifiedKey::from_der(ders, files::key(key, key_bytes)?, &PROVIDER);
        let certified = certified.map_err(|error| match error {
            Error::InconsistentKeys(_) => FileError::new(
                key,
                format!("it is the key of another certificate than {}", certificate.display()),
                "copy both files from the same place; a holder's certificate comes first in its file",
            ),
            Error::InvalidCertificate(_) => FileError::new(certificate, error, "have it issued as X.509 version 3"),
            _ => FileError::new(
                key,
                "its type is not supported",
                "use P-256, P-384, Ed25519, or RSA of 2048 to 4096 bits",
            ),
        })?;
        Ok(Own { chain, key: Arc::new(certified) })
    }
}

fn client_config(check: NodeCheck, key: Option<&Arc<CertifiedKey>>) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone()).with_safe_default_protocol_versions();
    let builder =
        builder.expect("ring has both versions").dangerous().with_custom_certificate_verifier(Arc::new(check));
    let mut config = match key {
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone()))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![HTTP2.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

fn server_config(roots: &RootCertStore, key: &Arc<CertifiedKey>) -> Arc<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()
        .expect("ring has both versions")
        .with_client_cert_verifier(Arc::new(KeyCheck { authorities: roots.subjects() }))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
    config.alpn_protocols = vec![HTTP2.to_vec(), b"http/1.1".to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}
