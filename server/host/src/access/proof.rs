//! What a connection has proved at its port. `ports.rs` argues the rules.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use calamus_replication::error::{TxnError, reason};
use calamus_tls::rustls::pki_types::CertificateDer;
use calamus_tls::{ClientAuthorities, Tls};
use parking_lot::Mutex;

use super::ports::{ClientRules, PeerRules, PortRules};
use super::reverse_names;
use super::who::{Who, only_follows};

/// The certificates that a client has presented, its own first.
pub type Chain = Vec<CertificateDer<'static>>;

/// What a connection has proved in its handshake.
pub enum Proof {
    /// It has no TLS.
    Plain,
    /// It has TLS, at a port that trusts every caller.
    Encrypted,
    NoCertificate,
    Certificate {
        who: Who,
        checked: Checked,
    },
    /// Why its certificate is not accepted.
    BadCertificate(String),
    /// The rules of the clients' port have let it in, or those of a database. Without a user it is anonymous.
    Client {
        user: Option<Arc<str>>,
        checked: Option<Checked>,
        has_tls: bool,
    },
    /// The rules of its port keep it out. It is only told why.
    Barred(TxnError),
}

/// A chain that some files or a database trusted at some time.
pub struct Checked {
    pub certificate: calamus_tls::Certificate,
    chain: Chain,
    at: SystemTime,
    by: Vec<Tls>,
    /// If no files trust it: the authorities of a database that have last done so.
    by_database: Option<Mutex<Vec<Bytes>>>,
}

impl Checked {
    fn new(tls: &Tls, chain: Chain) -> Result<Checked, String> {
        let at = SystemTime::now();
        let certificate = tls.current().check_client(&chain, at)?;
        Ok(Checked {
            certificate,
            chain,
            at,
            by: vec![tls.clone()],
            by_database: None,
        })
    }

    /// Whether the node's own files trust it, and it names no database.
    pub fn is_valid_everywhere(&self) -> bool {
        self.by_database.is_none() && self.certificate.database.is_none()
    }

    /// Whether it is valid in a database of this name, which has these authorities of its own.
    pub fn is_valid_in(&self, database: &str, authorities: &[Bytes]) -> bool {
        let Some(trusted_by) = &self.by_database else {
            return match &self.certificate.database {
                Some(named) => named == database,
                None => authorities.is_empty(),
            };
        };
        let mut trusted_by = trusted_by.lock();
        if *trusted_by == authorities {
            return true;
        }
        let current = ClientAuthorities::from_der(authorities);
        let is_trusted = current.check_client(&self.chain, self.at).is_ok();
        if is_trusted {
            *trusted_by = authorities.to_vec();
        }
        is_trusted
    }

    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// Fails if the files have changed, and would not have trusted the chain. Its expiry since then
    /// does not count.
    pub fn check_again(&self) -> Result<(), String> {
        for tls in &self.by {
            tls.current().check_client(&self.chain, self.at)?;
        }
        Ok(())
    }
}

impl Proof {
    /// Judges a new connection. `chain` is `None` without TLS.
    pub async fn at(rules: &PortRules, chain: Option<Chain>, from: IpAddr) -> Proof {
        match (rules, chain) {
            (PortRules::Clients(rules), chain) => at_client_port(rules, chain),
            (
                PortRules::Encrypted {
                    allows_plain: false,
                    ..
                }
                | PortRules::Peers(PeerRules {
                    allows_plain: false,
                    ..
                }),
                None,
            ) => barred(
                reason::TLS_REQUIRED,
                "this node requires TLS: pass --tls-ca, --tls-cert and --tls-key",
            ),
            (_, None) | (PortRules::Open, _) => Proof::Plain,
            (PortRules::Encrypted { .. }, Some(_)) => Proof::Encrypted,
            (PortRules::Marked(_), Some(chain)) if chain.is_empty() => Proof::NoCertificate,
            (PortRules::Marked(tls), Some(chain)) => match Checked::new(tls, chain) {
                Ok(checked) => Proof::Certificate {
                    who: Who::from(&checked.certificate),
                    checked,
                },
                Err(why) => Proof::BadCertificate(why),
            },
            (PortRules::Peers(rules), Some(chain)) => at_peer_port(rules, chain, from).await,
        }
    }

    /// Judges a chain by the authorities of one database. Whatever marks it has, it makes a user.
    ///
    /// # Errors
    /// Why they do not trust it.
    pub fn in_database(authorities: &[Bytes], chain: Chain) -> Result<Proof, String> {
        let at = SystemTime::now();
        let certificate = ClientAuthorities::from_der(authorities).check_client(&chain, at)?;
        Ok(as_user(Checked {
            certificate,
            chain,
            at,
            by: Vec::new(),
            by_database: Some(Mutex::new(authorities.to_vec())),
        }))
    }

    /// Whether its certificate is that of a node or a replica.
    pub fn is_of_cluster(&self) -> bool {
        matches!(
            self,
            Proof::Certificate {
                who: Who::Node(_) | Who::Replica(_),
                ..
            }
        )
    }

    pub fn has_tls(&self) -> bool {
        !matches!(self, Proof::Plain | Proof::Client { has_tls: false, .. })
    }

    /// Its trusted certificate, if it has one.
    pub fn checked(&self) -> Option<&Checked> {
        match self {
            Proof::Certificate { checked, .. } => Some(checked),
            Proof::Client { checked, .. } => checked.as_ref(),
            _ => None,
        }
    }

    /// The user that its certificate names.
    pub fn user(&self) -> Option<&str> {
        match self {
            Proof::Certificate {
                who: Who::Certificate(name),
                ..
            }
            | Proof::Client {
                user: Some(name), ..
            } => Some(name),
            _ => None,
        }
    }

    /// Why the port does not accept it.
    pub fn refusal(&self) -> Option<&str> {
        match self {
            Proof::BadCertificate(why) => Some(why),
            Proof::Barred(error) => Some(&error.message),
            _ => None,
        }
    }
}

fn barred(reason: &'static str, why: impl Into<String>) -> Proof {
    Proof::Barred(TxnError::invalid(reason, why.into()))
}

fn at_client_port(rules: &ClientRules, chain: Option<Chain>) -> Proof {
    match rules.tls.as_ref().zip(chain) {
        None if rules.allows_plain => Proof::Client {
            user: None,
            checked: None,
            has_tls: false,
        },
        None => barred(reason::TLS_REQUIRED, "this node requires TLS: use https://"),
        // If the port requires a certificate, the handshake has failed without one. If it has no
        // authority, it has asked for a certificate only on behalf of a database.
        Some((tls, chain)) if chain.is_empty() || !tls.current().has_authorities() => {
            Proof::Client {
                user: None,
                checked: None,
                has_tls: true,
            }
        }
        Some((tls, chain)) => match Checked::new(tls, chain) {
            Ok(checked) => as_client(rules, checked),
            Err(why) => barred(reason::BAD_CERTIFICATE, why),
        },
    }
}

fn as_client(rules: &ClientRules, checked: Checked) -> Proof {
    if checked.certificate.is_replica {
        return Proof::Barred(only_follows());
    }
    let name = checked.certificate.holder.name();
    let names_user = rules.names_users && !name.is_empty();
    let user = names_user.then(|| name.into());
    Proof::Client {
        user,
        checked: Some(checked),
        has_tls: true,
    }
}

fn as_user(checked: Checked) -> Proof {
    let name = checked.certificate.holder.name();
    let user = (!name.is_empty()).then(|| name.into());
    Proof::Client {
        user,
        checked: Some(checked),
        has_tls: true,
    }
}

async fn at_peer_port(rules: &PeerRules, chain: Chain, from: IpAddr) -> Proof {
    const NEXT: &str =
        "this port takes certificates of --peer-trusted-ca-file, such as that of --peer-cert-file";
    if chain.is_empty() && rules.allows_plain {
        return Proof::NoCertificate;
    }
    if chain.is_empty() {
        return barred(
            reason::NOT_SIGNED_IN,
            format!("the caller has presented no certificate; {NEXT}"),
        );
    }
    let mut checked = match Checked::new(&rules.tls, chain) {
        Ok(checked) => checked,
        Err(why) => return barred(reason::BAD_CERTIFICATE, format!("{why}; {NEXT}")),
    };
    if checked.certificate.database.is_some() {
        return as_user(checked);
    }
    let certificate = &checked.certificate;
    if rules.checks_address && !may_come_from(&certificate.hosts, from).await {
        let why = format!(
            "the certificate of {} is valid for {}, and the connection comes from {from}; add \
             that address to it, or start the node with --peer-skip-client-san-verification",
            certificate.holder,
            certificate.host_list()
        );
        return barred(reason::BAD_CERTIFICATE, why);
    }
    if certificate.is_replica {
        let who = Who::from(certificate);
        return Proof::Certificate { who, checked };
    }
    if let Some(clients) = &rules.clients
        && let Some(client_tls) = &clients.tls
        && !rules
            .tls
            .current()
            .trusts_as_server(&checked.chain, checked.at)
        && client_tls
            .current()
            .knows_client(&checked.chain, checked.at)
    {
        // The revocation list and the allowed hosts of the clients' port hold for it here too.
        checked.by.push(client_tls.clone());
        return match checked.check_again() {
            Ok(()) => as_client(clients, checked),
            Err(why) => barred(reason::BAD_CERTIFICATE, why),
        };
    }
    Proof::Certificate {
        who: Who::Node(None),
        checked,
    }
}

/// Whether a certificate for these hosts names the address. One that names no host may come from
/// anywhere.
async fn may_come_from(hosts: &[String], from: IpAddr) -> bool {
    let from = from.to_canonical();
    let is_from = |address: IpAddr| address.to_canonical() == from;
    if hosts.is_empty() || hosts.iter().any(|host| host.parse().is_ok_and(is_from)) {
        return true;
    }

    let names: Vec<String> = hosts
        .iter()
        .filter(|host| host.parse::<IpAddr>().is_err())
        .cloned()
        .collect();
    if names.is_empty() {
        return false;
    }

    // All lookups run at once, because a name that does not resolve may take seconds.
    let mut lookups = tokio::task::JoinSet::new();
    for name in names.iter().filter(|name| !name.starts_with('*')) {
        lookups.spawn(resolves_to(name.clone(), from));
    }
    lookups.spawn_blocking(move || {
        reverse_names::has_name(from, |found| names.iter().any(|name| covers(name, found)))
    });
    while let Some(matches) = lookups.join_next().await {
        if matches.unwrap_or(false) {
            return true;
        }
    }
    false
}

async fn resolves_to(name: String, wanted: IpAddr) -> bool {
    let Ok(mut found) = tokio::net::lookup_host((name, 0)).await else {
        return false;
    };
    found.any(|address| address.ip().to_canonical() == wanted)
}

/// Whether a name in a certificate covers the result of a reverse lookup. `*.` stands for any
/// labels.
fn covers(name: &str, found: &str) -> bool {
    let found = found.trim_end_matches('.');
    match name.strip_prefix('*') {
        Some(suffix) => suffix.starts_with('.') && found.ends_with(suffix),
        None => name == found,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_covers_only_names_below_it() {
        assert!(covers("*.db.svc", "db-0.db.svc.") && covers("db1", "db1"));
        assert!(!covers("*.db.svc", "not-db.svc") && !covers("*", "db1") && !covers("db1", "db10"));
    }

    #[tokio::test]
    async fn a_certificate_with_addresses_must_come_from_one() {
        let hosts = ["127.0.0.2".to_owned(), "127.0.0.3".to_owned()];
        assert!(may_come_from(&hosts, "::ffff:127.0.0.3".parse().unwrap()).await);
        assert!(!may_come_from(&hosts, "127.0.0.1".parse().unwrap()).await);
        assert!(may_come_from(&[], "127.0.0.1".parse().unwrap()).await);
    }
}
