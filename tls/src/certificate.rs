//! What a certificate says. Nothing here checks that it is genuine.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::SubjectPublicKeyInfoDer;
use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, X509Certificate, X509Name};

/// Marks a node's certificate: as its organisational unit, beside the node's name as the common
/// name, or as the common name of a certificate that all nodes share. Other certificates of the
/// same authority cannot act as nodes.
pub const NODE_MARK: &str = "calamus-node";

/// Marks a replica's certificate, as its organisational unit. Its holder may follow a cluster, and
/// nothing else.
pub const REPLICA_MARK: &str = "calamus-replica";
/// Begins the organisational unit of a user's certificate that is valid in one database only, as in
/// `calamus-database:shop`.
pub const DATABASE_MARK: &str = "calamus-database:";
/// How long before its expiry a certificate is reported, at most.
pub const WARN_BEFORE_EXPIRY: Duration = Duration::from_secs(30 * DAY_SECONDS);
/// A certificate is reported only in the last twelfth of its lifetime. Tools that renew short-lived
/// ones, such as cert-manager, have done so by then.
const WARN_PART_OF_LIFETIME: u32 = 12;
const DAY_SECONDS: u64 = 86_400;
/// The last second of the year 9999.
const LAST_SECOND: u64 = 253_402_300_799;

/// Whom a certificate identifies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The node with this name.
    Node(String),
    /// Any node.
    AnyNode,
    /// The user with this name.
    User(String),
    /// The authority with this name.
    Authority(String),
}

impl Holder {
    /// Whether the holder may act as a node.
    #[must_use]
    pub fn is_node(&self) -> bool {
        matches!(self, Holder::Node(_) | Holder::AnyNode)
    }

    /// The common name. It is empty if the certificate has none, or several.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Holder::Node(name) | Holder::User(name) | Holder::Authority(name) => name,
            Holder::AnyNode => NODE_MARK,
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Holder::Node(name) => write!(f, "the node {name:?}"),
            Holder::AnyNode => f.write_str("any node"),
            Holder::User(name) => write!(f, "the user {name:?}"),
            Holder::Authority(name) => write!(f, "the authority {name:?}"),
        }
    }
}

/// The fields of a certificate that Calamus uses.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Certificate {
    /// Whom it identifies.
    pub holder: Holder,
    /// Whether it has the [`REPLICA_MARK`]. The holder is then a [`Holder::User`] with the replica's
    /// name, and must not get the rights of that user.
    pub is_replica: bool,
    /// The name after its [`DATABASE_MARK`]. The holder is then a [`Holder::User`], and no replica.
    pub database: Option<String>,
    /// The host names and IP addresses that it is valid for.
    pub hosts: Vec<String>,
    /// The common name of the authority that signed it.
    pub issuer: String,
    /// When it becomes valid.
    pub begins: SystemTime,
    /// When it expires.
    pub expires: SystemTime,
}

impl Certificate {
    /// Parses a certificate in DER; `None` if it is malformed.
    #[must_use]
    pub fn parse(der: &[u8]) -> Option<Certificate> {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        let mut certificate = Certificate::of_holder(&parsed)?;
        if parsed.is_ca() {
            certificate.holder = Holder::Authority(common_name(parsed.subject()));
        }
        Some(certificate)
    }

    /// Parses a certificate that its holder presents. It then names a node or a user, even if it is
    /// marked `CA:TRUE`.
    pub(crate) fn parse_holder(der: &[u8]) -> Option<Certificate> {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        Certificate::of_holder(&parsed)
    }

    fn of_holder(parsed: &X509Certificate<'_>) -> Option<Certificate> {
        let name = common_name(parsed.subject());
        let has_mark = |mark| {
            let mut units = parsed.subject().iter_organizational_unit();
            units.any(|unit| unit.as_str() == Ok(mark))
        };
        let mut units = parsed.subject().iter_organizational_unit();
        let database = units.find_map(|unit| unit.as_str().ok()?.strip_prefix(DATABASE_MARK));
        let is_replica = has_mark(REPLICA_MARK) && database.is_none();
        let holder = match name {
            name if is_replica || database.is_some() => Holder::User(name),
            name if name == NODE_MARK => Holder::AnyNode,
            name if has_mark(NODE_MARK) => Holder::Node(name),
            name => Holder::User(name),
        };
        let names = parsed.subject_alternative_name().ok()?;
        let hosts = names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .filter_map(host)
            .collect();
        let begins = time(parsed.validity().not_before);
        let expires = time(parsed.validity().not_after);
        Some(Certificate {
            holder,
            is_replica,
            database: database.map(str::to_owned),
            hosts,
            issuer: common_name(parsed.issuer()),
            begins,
            expires,
        })
    }

    /// "expires on 2027-01-31, in 12 days", or "expired on 2026-01-31".
    #[must_use]
    pub fn expiry(&self) -> String {
        Certificate::describe_expiry(self.expires)
    }

    /// As [`Self::expiry`], for any time.
    #[must_use]
    pub fn describe_expiry(expires: SystemTime) -> String {
        let on = date(expires);
        let Ok(left) = expires.duration_since(SystemTime::now()) else {
            return format!("expired on {on}");
        };
        let days = (left.as_secs() + DAY_SECONDS / 2) / DAY_SECONDS;
        if days <= 1 {
            format!("expires on {on}, in a day or less")
        } else {
            format!("expires on {on}, in {days} days")
        }
    }

    /// Whether it expires within [`WARN_BEFORE_EXPIRY`], or has expired.
    #[must_use]
    pub fn expires_soon(&self) -> bool {
        self.expires < SystemTime::now() + WARN_BEFORE_EXPIRY
    }

    /// When it should have been renewed: [`WARN_BEFORE_EXPIRY`] before it expires, or a twelfth of its
    /// lifetime if that is less.
    #[must_use]
    pub fn renew_by(&self) -> SystemTime {
        let lifetime = self.expires.duration_since(self.begins).unwrap_or_default();
        self.expires - WARN_BEFORE_EXPIRY.min(lifetime / WARN_PART_OF_LIFETIME)
    }

    /// Whether [`Self::renew_by`] has passed.
    #[must_use]
    pub fn needs_renewal(&self) -> bool {
        self.renew_by() <= SystemTime::now()
    }

    /// Its holder, for a message.
    #[must_use]
    pub fn describe_holder(&self) -> String {
        if self.is_replica {
            return format!("the replica {:?}", self.holder.name());
        }
        match &self.database {
            Some(database) => format!("{} of the database {database:?}", self.holder),
            None => self.holder.to_string(),
        }
    }

    /// Its hosts, for a message.
    #[must_use]
    pub fn host_list(&self) -> String {
        if self.hosts.is_empty() {
            "no host".to_owned()
        } else {
            self.hosts.join(", ")
        }
    }
}

/// The day in UTC, as in 2027-01-31.
#[must_use]
pub fn date(time: SystemTime) -> String {
    let time = time.clamp(UNIX_EPOCH, UNIX_EPOCH + Duration::from_secs(LAST_SECOND));
    humantime::format_rfc3339_seconds(time).to_string()[..10].to_owned()
}

/// Empty unless there is exactly one common name: readers disagree about which of several counts.
pub(crate) fn common_name(name: &X509Name<'_>) -> String {
    match name.iter_common_name().collect::<Vec<_>>()[..] {
        [only] => only.as_str().unwrap_or_default().to_owned(),
        _ => String::new(),
    }
}

pub(crate) fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some(name.escape_debug().to_string()),
        GeneralName::IPAddress(bytes) => Some(ip_address(bytes)?.to_string()),
        _ => None,
    }
}

pub(crate) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
    v4.or(v6).ok()
}

/// The `SubjectPublicKeyInfo` of a certificate; `None` if it is malformed.
pub(crate) fn public_key(der: &[u8]) -> Option<SubjectPublicKeyInfoDer<'_>> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    Some(parsed.tbs_certificate.subject_pki.raw.into())
}

pub(crate) fn time(time: ASN1Time) -> SystemTime {
    let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
    UNIX_EPOCH + Duration::from_secs(seconds.min(LAST_SECOND))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_lived_certificate_is_due_only_near_its_end() {
        let days = |count: u64| Duration::from_secs(count * DAY_SECONDS);
        let warning_time = |lifetime| {
            let certificate = Certificate {
                holder: Holder::AnyNode,
                is_replica: false,
                database: None,
                hosts: Vec::new(),
                issuer: String::new(),
                begins: UNIX_EPOCH,
                expires: UNIX_EPOCH + lifetime,
            };
            let renew_by = certificate.renew_by();
            certificate.expires.duration_since(renew_by).unwrap()
        };
        assert_eq!(warning_time(days(3)), Duration::from_hours(6));
        assert_eq!(warning_time(days(365)), days(30));
        assert_eq!(warning_time(days(3650)), days(30));
    }
}
