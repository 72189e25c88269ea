//! What a set of files is used for, and what its connections must meet besides a trusted chain.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{ALL_VERSIONS, SupportedCipherSuite, SupportedProtocolVersion};

use crate::provider::PROVIDER;

/// The part that a process plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It accepts connections, and calls its peers. It needs a node's certificate.
    Node,
    /// It calls nodes, with or without a certificate.
    Client,
}

/// The use of a set of files. It extends [`Role`] by the two sets that etcd has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Duty {
    /// As [`Role::Client`].
    Client,
    /// As [`Role::Node`].
    Node,
    /// It accepts and calls peers whose certificates have no mark. A peer that it calls must be
    /// valid for its host.
    Peer,
    /// It only accepts connections. If it trusts authorities, the handshake fails without a
    /// certificate of theirs.
    Server,
}

impl From<Role> for Duty {
    fn from(role: Role) -> Duty {
        match role {
            Role::Node => Duty::Node,
            Role::Client => Duty::Client,
        }
    }
}

/// Limits on the other side of a connection. The default has none.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Rules {
    /// Unless this is empty, its certificate must have one of these common names.
    pub allowed_names: Vec<String>,
    /// Unless this is empty, its certificate must be valid for one of these host names or IP
    /// addresses.
    pub allowed_hosts: Vec<String>,
    /// The versions and cipher suites that it may choose from.
    pub protocols: Protocols,
    /// Outgoing connections take any certificate, unless the files name authorities. They are then
    /// safe against listening, but not against a machine that poses as the server.
    pub takes_any_server: bool,
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Version {
    /// TLS 1.2.
    Tls12,
    /// TLS 1.3.
    Tls13,
}

/// A choice of cipher suites, and with them of versions. It is never empty. The default has all.
#[derive(Clone, Debug)]
pub struct Protocols(Vec<SupportedCipherSuite>);

impl Default for Protocols {
    fn default() -> Protocols {
        Protocols(PROVIDER.cipher_suites.clone())
    }
}

impl Protocols {
    /// Chooses the versions from `min` to `max`. If `suites` has names, as Go spells them, TLS 1.2
    /// uses only those suites. As in Go, the names do not limit TLS 1.3. Suites with CBC, RC4 or
    /// RSA key exchange are never used.
    ///
    /// # Errors
    /// If a name is unknown, or nothing is left to choose from.
    pub fn new(min: Version, max: Version, suites: &[String]) -> Result<Protocols, String> {
        if min > max {
            return Err("the minimum version is above the maximum".to_owned());
        }
        if let Some(unknown) = suites.iter().find(|name| !is_known(name)) {
            return Err(format!("there is no cipher suite {unknown:?}"));
        }
        let mut chosen = PROVIDER.cipher_suites.clone();
        chosen.retain(|suite| (min..=max).contains(&version_of(suite)));
        if !suites.is_empty() {
            chosen.retain(|suite| {
                suite.tls13().is_some() || suites.iter().any(|name| is_name_of(name, suite))
            });
        }
        if chosen.is_empty() {
            return Err("none of the cipher suites has ECDHE with AES-GCM or ChaCha20".to_owned());
        }
        Ok(Protocols(chosen))
    }

    /// Whether a connection can have this version.
    #[must_use]
    pub fn allows(&self, version: Version) -> bool {
        self.0.iter().any(|suite| version_of(suite) == version)
    }

    pub(crate) fn provider(&self) -> Arc<CryptoProvider> {
        Arc::new(CryptoProvider {
            cipher_suites: self.0.clone(),
            ..PROVIDER.clone()
        })
    }

    pub(crate) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let is_used = |version: &&SupportedProtocolVersion| {
            self.0.iter().any(|suite| suite.version() == *version)
        };
        ALL_VERSIONS.iter().copied().filter(is_used).collect()
    }
}

fn version_of(suite: &SupportedCipherSuite) -> Version {
    if suite.tls13().is_some() {
        Version::Tls13
    } else {
        Version::Tls12
    }
}

fn is_name_of(name: &str, suite: &SupportedCipherSuite) -> bool {
    let full = format!("{:?}", suite.suite()).replace("TLS13_", "TLS_");
    // Go also has the names of the ChaCha20 suites without their hash.
    let is_short = name.ends_with("_POLY1305") && full.strip_suffix("_SHA256") == Some(name);
    name == full || is_short
}

fn is_known(name: &str) -> bool {
    let has_cbc_or_rc4 = name.contains("_CBC_") || name.contains("_RC4_");
    let has_old_cipher = name.starts_with("TLS_ECDHE_") && has_cbc_or_rc4;
    let has_old_exchange = name.starts_with("TLS_RSA_WITH_");
    has_old_cipher
        || has_old_exchange
        || PROVIDER
            .cipher_suites
            .iter()
            .any(|suite| is_name_of(name, suite))
}

#[cfg(test)]
mod tests {
    use super::Version::{Tls12, Tls13};
    use super::*;

    fn choose(min: Version, max: Version, suites: &[&str]) -> Result<Protocols, String> {
        Protocols::new(
            min,
            max,
            &suites.iter().map(ToString::to_string).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn names_limit_only_the_older_version() {
        let names = [
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
            "TLS_RSA_WITH_AES_128_CBC_SHA",
            "TLS_AES_128_GCM_SHA256",
        ];
        let old = choose(Tls12, Tls12, &names).unwrap();
        assert_eq!(
            format!("{:?}", old.0),
            "[TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256]"
        );
        assert_eq!(choose(Tls12, Tls13, &names).unwrap().0.len(), 4);
        assert!(!choose(Tls12, Tls13, &names[1..]).unwrap().allows(Tls12));
    }

    #[test]
    fn an_impossible_choice_is_refused() {
        assert!(choose(Tls13, Tls12, &[]).unwrap_err().contains("above"));
        assert!(
            choose(Tls12, Tls13, &["AES128"])
                .unwrap_err()
                .contains("AES128")
        );
        assert!(
            choose(Tls12, Tls12, &["TLS_RSA_WITH_AES_128_CBC_SHA"])
                .unwrap_err()
                .contains("none of")
        );
    }
}
