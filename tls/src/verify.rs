//! Checks the other side's certificate, and says in words why it fails.
//!
//! A node completes the handshake with any client that holds the key of the certificate it presents, and checks the
//! chain afterwards ([`crate::Material::check_client`]). A TLS alert could not tell the client what is wrong, and in
//! TLS 1.3 it would arrive after the client has sent its request.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use crate::certificate::{Certificate, date};
use crate::material::Role;

pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// Completes the sentence "the certificate ...".
pub(crate) fn explain(error: &Error, certificate: &Certificate) -> String {
    use CertificateError as Why;
    let why = match error {
        Error::InvalidCertificate(Why::Expired | Why::ExpiredContext { .. }) if certificate.expires_soon() => {
            certificate.expiry()
        }
        Error::InvalidCertificate(Why::Expired | Why::ExpiredContext { .. }) => {
            "depends on an intermediate certificate that has expired".to_owned()
        }
        Error::InvalidCertificate(Why::NotValidYet | Why::NotValidYetContext { .. }) => {
            format!("is not valid before {}, or a clock is wrong", date(certificate.begins))
        }
        Error::InvalidCertificate(Why::UnknownIssuer | Why::BadSignature) => {
            format!("is signed by {:?}, which is not a trusted authority", certificate.issuer)
        }
        Error::InvalidCertificate(Why::InvalidPurpose | Why::InvalidPurposeContext { .. }) => {
            "lacks an extended key usage: a user needs clientAuth, and a node also serverAuth".to_owned()
        }
        other => format!("is not acceptable: {other}"),
    };
    format!("of {} {why}", certificate.holder)
}

/// Checks that a server's chain leads to one of the authorities.
pub(crate) fn check_server(
    roots: &RootCertStore,
    own: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), Error> {
    let algorithms = PROVIDER.signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&ParsedCertificate::try_from(own)?, roots, intermediates, now, algorithms)
}

pub(crate) fn is_valid_for(der: &CertificateDer<'_>, host: &ServerName<'_>) -> bool {
    ParsedCertificate::try_from(der).and_then(|parsed| verify_server_name(&parsed, host)).is_ok()
}

/// The name to verify for a host, which may be an IPv6 address in brackets with a zone.
pub(crate) fn server_name(host: &str) -> Option<ServerName<'static>> {
    let host = host.trim_matches(['[', ']']);
    ServerName::try_from(host.split('%').next().unwrap_or(host).to_owned()).ok()
}

/// The checks of the handshake's own signatures, which are the same on both sides.
macro_rules! signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signature, &PROVIDER.signature_verification_algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, &PROVIDER.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

/// A client checks a node's host name. A node checks instead that its peer is a node: peers move, and are found by
/// their IP addresses, and every message between nodes names its recipient.
#[derive(Debug)]
pub(crate) struct NodeCheck {
    pub roots: Arc<RootCertStore>,
    pub caller: Role,
}

impl ServerCertVerifier for NodeCheck {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = Certificate::parse(own).ok_or(CertificateError::BadEncoding)?;
        let why = match (check_server(&self.roots, own, intermediates, now), self.caller) {
            (Err(error), _) => format!("{}; compare ca.crt on both sides, or renew it", explain(&error, &parsed)),
            (Ok(()), Role::Node) if !parsed.holder.is_node() => format!("belongs to {}, not to a node", parsed.holder),
            (Ok(()), Role::Client) if !is_valid_for(own, host) => format!(
                "is valid for {}, not for {}; use such an address, or add this one with `calamus pki node`",
                parsed.host_list(),
                host.to_str()
            ),
            (Ok(()), _) => return Ok(ServerCertVerified::assertion()),
        };
        Err(Error::General(format!("the certificate {why}")))
    }

    signature_checks!();
}

/// Asks a client for a certificate, and checks only that the client holds its key.
#[derive(Debug)]
pub(crate) struct KeyCheck {
    pub authorities: Vec<DistinguishedName>,
}

impl ClientCertVerifier for KeyCheck {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.authorities
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signature_checks!();
}
