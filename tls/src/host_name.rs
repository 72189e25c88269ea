//! Whether a certificate is valid for a host. As in Go, a wildcard stands for exactly one label,
//! however few follow it.

use std::net::IpAddr;

use rustls::pki_types::{CertificateDer, ServerName};
use x509_parser::extensions::GeneralName;

use crate::certificate::ip_address;

pub(crate) fn is_valid_for(der: &CertificateDer<'_>, host: &ServerName<'_>) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(der) else {
        return false;
    };
    let Ok(Some(names)) = parsed.subject_alternative_name() else {
        return false;
    };
    let mut names = names.value.general_names.iter();
    names.any(|name| covers(name, host))
}

pub(crate) fn is_valid_for_host(der: &CertificateDer<'_>, host: &str) -> bool {
    server_name(host).is_some_and(|host| is_valid_for(der, &host))
}

/// The name to verify for a host, which may be an IPv6 address in brackets with a zone.
pub(crate) fn server_name(host: &str) -> Option<ServerName<'static>> {
    let host = host.trim_matches(['[', ']']);
    let without_zone = host.split('%').next().unwrap_or(host);
    ServerName::try_from(without_zone.to_owned()).ok()
}

fn covers(name: &GeneralName<'_>, host: &ServerName<'_>) -> bool {
    match (name, host) {
        (GeneralName::IPAddress(bytes), ServerName::IpAddress(address)) => {
            let wanted = IpAddr::from(*address).to_canonical();
            ip_address(bytes).is_some_and(|named| named.to_canonical() == wanted)
        }
        (GeneralName::DNSName(pattern), ServerName::DnsName(host)) => {
            let host = host.as_ref().trim_end_matches('.');
            match (pattern.strip_prefix("*."), host.split_once('.')) {
                (Some(domain), Some((_, of_host))) => domain.eq_ignore_ascii_case(of_host),
                _ => pattern.eq_ignore_ascii_case(host),
            }
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_one_label() {
        let is_covered =
            |pattern, host| covers(&GeneralName::DNSName(pattern), &server_name(host).unwrap());
        assert!(is_covered("*.etcd", "a.etcd"));
        assert!(is_covered("*.Etcd.svc", "A.etcd.svc."));
        assert!(!is_covered("*.etcd", "etcd"));
        assert!(!is_covered("*.etcd", "a.b.etcd"));
        assert!(!is_covered("*", "etcd"));
        assert!(!is_covered("a*.etcd", "ab.etcd"));
        assert!(!is_covered("127.0.0.1", "127.0.0.1"));
    }
}
