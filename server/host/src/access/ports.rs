//! The ports of a node: which of them has TLS, whom each lets in, and as whom.
//!
//! # The node's own port
//!
//! | flags | a node is | other callers |
//! | --- | --- | --- |
//! | none, or `--peer-cert-file` without an authority | every caller | |
//! | `--certs` | a certificate with the mark of a node | users, by certificate or token |
//! | `--peer-cert-file`, `--peer-trusted-ca-file` | a certificate that etcd takes as a peer, unless it is plainly a client's | such a client's, as on the clients' port; all others are barred |
//!
//! etcd takes as a peer a certificate of the peers' authority that is not revoked, is on the list
//! of allowed names if there is one, and names the address that it comes from if it names any. Such
//! a caller can do anything through etcd's Raft. So no caller gets more here than there, and the
//! port is closed to all to whom etcd closes it.
//!
//! kubeadm has one authority for peers and clients, so etcd would take the API server's certificate
//! as a peer. Here a certificate is *plainly a client's* if the clients' port trusts it, and it
//! could not serve a peer's port. It never makes a node, unless the flags say that peers call with
//! such certificates, or name it in a list.
//!
//! # An address of `--etcd-listen` or `--etcd-databases-listen`
//!
//! | flags | lets in | as |
//! | --- | --- | --- |
//! | `--certs` without `--cert-file`, or no TLS at all | as the own port | as the own port |
//! | `http://`, or no scheme and no `--cert-file` | every caller | an anonymous client |
//! | `--cert-file` | every caller with TLS | an anonymous client |
//! | and `--trusted-ca-file` | a certificate of that authority | an anonymous client |
//! | and `--client-cert-auth` | the same | the user with its common name |
//!
//! As in etcd, an *anonymous client* may do everything until users are switched on, and then needs
//! a token. No certificate makes a node at such an address, and it serves only etcd's API. With
//! `--certs`, no address is open without TLS.
//!
//! # TLS for clients, and an open port for peers
//!
//! Any caller of an open own port can join the cluster and be seeded, as on etcd; only the network
//! can prevent that. But etcd answers no plain read there. So the own port then serves neither
//! etcd's API nor its tree, unless `--etcd` asks for it. Such a caller can also
//! pose as a member that forwards a client of a named database (`port/entrance.rs`).

use std::sync::Arc;

use calamus_tls::{Dialer, Duty, FileError, Files, Protocols, Rules, Tls};
use tracing::warn;

use crate::config::ServeConfig;
use crate::config::etcd_tls::{items, misfit};
use crate::config::urls::{Address, Scheme, Url, Urls};
use crate::failure::{Exit, Failure};

/// The TLS rules by which a port lets callers in.
#[derive(Default)]
pub enum PortRules {
    /// No TLS. Every caller is trusted.
    #[default]
    Open,
    /// The own port with TLS but without an authority. Every caller with TLS is trusted.
    Encrypted { tls: Tls, allows_plain: bool },
    /// The rules of `--certs`.
    Marked(Tls),
    /// The own port, with etcd's rules for peers.
    Peers(PeerRules),
    /// An address of `--etcd-listen`, with etcd's rules for clients.
    Clients(ClientRules),
}

pub struct PeerRules {
    pub tls: Tls,
    /// The rules for clients, if their certificates must be told from those of peers.
    pub clients: Option<ClientRules>,
    /// A certificate that names hosts must come from one of them.
    pub checks_address: bool,
    pub allows_plain: bool,
}

#[derive(Clone)]
pub struct ClientRules {
    pub tls: Option<Tls>,
    pub allows_plain: bool,
    /// The common name of a certificate is its user.
    pub names_users: bool,
}

impl PortRules {
    /// Whom the port is mainly for, as a word for the log.
    pub fn kind(&self) -> &'static str {
        match self {
            PortRules::Encrypted { .. } | PortRules::Peers(_) => "peer",
            PortRules::Open | PortRules::Marked(_) | PortRules::Clients(_) => "client",
        }
    }

    pub fn tls(&self) -> Option<&Tls> {
        match self {
            PortRules::Open => None,
            PortRules::Encrypted { tls, .. }
            | PortRules::Marked(tls)
            | PortRules::Peers(PeerRules { tls, .. }) => Some(tls),
            PortRules::Clients(rules) => rules.tls.as_ref(),
        }
    }
}

/// An address of `--etcd-listen` or `--etcd-databases-listen`.
#[derive(Clone)]
pub struct ClientPort {
    pub address: Address,
    pub rules: Arc<PortRules>,
    /// The scheme that clients should use.
    pub scheme: Scheme,
    /// Whether it serves keys without TLS.
    pub allows_plain: bool,
    /// Whether it serves the named databases in place of `default`.
    pub is_for_named: bool,
}

impl ClientPort {
    /// The flag that names it.
    pub fn flag(&self) -> &'static str {
        if self.is_for_named {
            "--etcd-databases-listen"
        } else {
            "--etcd-listen"
        }
    }
}

/// All ports of a node. The default is an own port without TLS.
#[derive(Clone, Default)]
pub struct Ports {
    pub own: Arc<PortRules>,
    pub foreign: Vec<ClientPort>,
    /// The addresses of `--metrics-listen`, with the TLS of those that have `https://`.
    pub metrics: Vec<(Address, Option<Tls>)>,
    /// The files of `--cert-file`.
    pub client_tls: Option<Tls>,
    pub protocols: Protocols,
    /// The own port serves neither etcd's API nor its tree.
    pub hides_etcd: bool,
    allows_plain: bool,
    peers_use_unix_sockets: bool,
}

impl Ports {
    /// Checks the flags, and reads their files.
    pub fn load(config: &ServeConfig) -> Result<Ports, Failure> {
        let protocols = config.security.protocols.protocols()?;
        let flags = &config.security.clients;
        let mut rules = Rules::default();
        rules.protocols = protocols.clone();
        rules.allowed_hosts = items(&flags.client_cert_allowed_hostname);
        let client_tls = match flags.files()? {
            Some(files) => Some(Tls::load_for(files, Duty::Server, rules)?),
            None => None,
        };
        let clients = ClientRules {
            tls: client_tls.clone(),
            allows_plain: false,
            names_users: flags.client_cert_auth,
        };

        let own = Arc::new(own_rules(config, &protocols, &clients)?);
        let allows_plain = config.security.allow_plain;
        let mut ports = Ports {
            own,
            client_tls,
            protocols,
            allows_plain,
            peers_use_unix_sockets: config.ports.peers_use_unix_sockets,
            ..Ports::default()
        };
        ports.foreign = ports.client_ports(Urls::of(&config.etcd.etcd_listen), &clients)?;
        let for_named = Urls::of(&config.etcd.etcd_databases_listen);
        for mut port in ports.client_ports(for_named, &clients)? {
            port.is_for_named = true;
            ports.foreign.push(port);
        }
        for url in Urls::of(&config.monitoring.metrics_listen) {
            let tls = if url.scheme == Some(Scheme::Https) {
                Some(ports.tls_for(url)?.clone())
            } else {
                None
            };
            ports.metrics.push((url.address.clone(), tls));
        }

        let metrics_have_tls = ports.metrics.iter().any(|(_, tls)| tls.is_some());
        let is_only_for_metrics = metrics_have_tls && !config.etcd.is_on();
        if ports.client_tls.is_some() && ports.foreign.is_empty() && !is_only_for_metrics {
            let next = "add --etcd-listen; the node's own port takes --certs, or --peer-cert-file";
            return Err(misfit(
                "--cert-file protects only the addresses of --etcd-listen, which is not set",
                next,
            ));
        }
        let clients_have_tls = ports.foreign.iter().any(|port| port.rules.tls().is_some());
        ports.hides_etcd =
            clients_have_tls && ports.identifying_tls().is_none() && !config.etcd.etcd;
        Ok(ports)
    }

    /// The files by which the own port tells its callers apart. Without them, it trusts all.
    pub fn identifying_tls(&self) -> Option<&Tls> {
        if matches!(*self.own, PortRules::Encrypted { .. }) {
            return None;
        }
        self.own.tls()
    }

    /// Every set of files.
    pub fn all_tls(&self) -> impl Iterator<Item = &Tls> {
        self.own.tls().into_iter().chain(&self.client_tls)
    }

    pub fn has_tls(&self) -> bool {
        self.all_tls().next().is_some()
    }

    /// The scheme with which peers call each other.
    pub fn own_scheme(&self) -> Scheme {
        if self.own.tls().is_none() || self.allows_plain {
            Scheme::Http
        } else {
            Scheme::Https
        }
    }

    /// How this node connects to its peers.
    pub fn dialer(&self) -> Dialer {
        let mut dialer = self.own.tls().cloned().map(Dialer::new).unwrap_or_default();
        if self.peers_use_unix_sockets {
            dialer = dialer.over_unix_sockets();
        }
        if self.allows_plain {
            dialer.or_plain()
        } else {
            dialer
        }
    }

    /// The files for an address with `https://`.
    fn tls_for(&self, url: &Url) -> Result<&Tls, Failure> {
        match (&self.client_tls, &*self.own) {
            (Some(tls), _) | (None, PortRules::Marked(tls)) => Ok(tls),
            _ => Err(misfit(
                format!("{url} has no certificate"),
                "add --cert-file and --key-file, or use http://",
            )),
        }
    }

    /// As in etcd, an address that is listed with both schemes takes both kinds of connection.
    fn client_ports(
        &self,
        urls: &[Url],
        clients: &ClientRules,
    ) -> Result<Vec<ClientPort>, Failure> {
        let mut ports: Vec<ClientPort> = Vec::new();
        for url in urls {
            let mut port = self.client_port(url, clients)?;
            let is_same = |other: &&mut ClientPort| {
                other.address == url.address && url.address.port() != Some(0)
            };
            let Some(earlier) = ports.iter_mut().find(is_same) else {
                ports.push(port);
                continue;
            };
            if earlier.allows_plain != port.allows_plain && clients.tls.is_some() {
                port.rules = Arc::new(PortRules::Clients(ClientRules {
                    allows_plain: true,
                    ..clients.clone()
                }));
                *earlier = ClientPort {
                    scheme: Scheme::Https,
                    allows_plain: true,
                    ..port
                };
            }
        }
        Ok(ports)
    }

    fn client_port(&self, url: &Url, clients: &ClientRules) -> Result<ClientPort, Failure> {
        if url.scheme == Some(Scheme::Https) {
            self.tls_for(url)?;
        }
        let port = |rules, scheme| {
            let allows_plain = scheme == Scheme::Http;
            Ok(ClientPort {
                address: url.address.clone(),
                rules,
                scheme,
                allows_plain,
                is_for_named: false,
            })
        };
        let asks_for_plain = url.scheme == Some(Scheme::Http);
        if clients.tls.is_some() && !asks_for_plain {
            return port(Arc::new(PortRules::Clients(clients.clone())), Scheme::Https);
        }
        if matches!(*self.own, PortRules::Marked(_)) || !self.has_tls() {
            if asks_for_plain && self.own_scheme() == Scheme::Https {
                warn!(
                    "{url} requires TLS like every port of a node with --certs; write it with \
                     https://"
                );
            }
            return port(self.own.clone(), self.own_scheme());
        }
        if clients.tls.is_some() {
            warn!(
                "{url} has no TLS, and asks for no certificate: --cert-file applies only to \
                 https://"
            );
        }
        let plain = ClientRules {
            tls: None,
            allows_plain: true,
            names_users: false,
        };
        port(Arc::new(PortRules::Clients(plain)), Scheme::Http)
    }
}

/// Loads the files of `--certs`. A replica also calls other replicas, and checks their host names.
fn load_marked(files: Files, rules: Rules) -> Result<Tls, FileError> {
    let refusal = match Tls::load_for(files.clone(), Duty::Node, rules.clone()) {
        Ok(tls) => return Ok(tls),
        Err(refusal) => refusal,
    };
    match Tls::load_for(files, Duty::Peer, rules) {
        Ok(tls)
            if tls
                .current()
                .certificate()
                .is_some_and(|own| own.is_replica) =>
        {
            Ok(tls)
        }
        _ => Err(refusal),
    }
}

fn own_rules(
    config: &ServeConfig,
    protocols: &Protocols,
    clients: &ClientRules,
) -> Result<PortRules, Failure> {
    let flags = &config.security.peers;
    let allows_plain = config.security.allow_plain;
    let mut rules = Rules::default();
    rules.protocols = protocols.clone();
    rules.allowed_names = items(&flags.peer_cert_allowed_cn);
    rules.allowed_hosts = items(&flags.peer_cert_allowed_hostname);
    rules.takes_any_server = config.ports.peers_sign_themselves;
    match (config.security.certificates.files()?, flags.files()?) {
        (None, None) if allows_plain => {
            let next = "add --certs DIR, or omit it";
            Err(
                Failure::new("--allow-plain needs certificates", "it permits both", next)
                    .with_exit(Exit::Usage),
            )
        }
        (None, None) => Ok(PortRules::Open),
        (Some(files), None) => Ok(PortRules::Marked(load_marked(files, rules)?)),
        (None, Some(files)) => {
            let tls = Tls::load_for(files, Duty::Peer, rules)?;
            if flags.peer_trusted_ca_file.is_none() {
                return Ok(PortRules::Encrypted { tls, allows_plain });
            }
            let peers_look_like_clients =
                flags.peer_client_cert_file.is_some() || flags.has_allow_list();
            let clients = (!peers_look_like_clients).then(|| clients.clone());
            let checks_address = !flags.peer_skip_client_san_verification;
            Ok(PortRules::Peers(PeerRules {
                tls,
                clients,
                checks_address,
                allows_plain,
            }))
        }
        (Some(_), Some(_)) => Err(misfit(
            "--certs or --tls-ca, and --peer-cert-file, both name the files of the node's own port",
            "omit one of them; check the variables CALAMUS_CERTS and CALAMUS_TLS_* too",
        )),
    }
}
