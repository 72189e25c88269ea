//! Whether a certificate is valid for a host.

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;

use crate::stand_in::StandIn;

pub(crate) fn is_valid_for(der: &CertificateDer<'_>, host: &ServerName<'_>) -> bool {
    let stand_in = StandIn::of(der);
    ParsedCertificate::try_from(&stand_in.der)
        .and_then(|parsed| verify_server_name(&parsed, host))
        .is_ok()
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
