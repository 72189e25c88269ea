//! The checks within a handshake.
//!
//! On its own port, a node completes the handshake with any client that holds the key of the
//! certificate it presents, and checks the chain afterwards ([`crate::Material::check_client`]). A
//! TLS alert could not tell the client what is wrong, and in TLS 1.3 it would arrive after the
//! client has sent its request.
//!
//! With [`Duty::Server`] the handshake itself fails, as it does on etcd. etcd's clients then use
//! another member.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use webpki::RawPublicKeyEntity;

use crate::certificate::public_key;
use crate::chain::Side;
use crate::host_name::is_valid_for;
use crate::provider::PROVIDER;
use crate::rules::Duty;
use crate::transport::Rejected;
use crate::trust::Trust;

/// The checks of the handshake's own signatures, which are the same on both sides.
macro_rules! signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let key = public_key(certificate).ok_or(CertificateError::BadEncoding)?;
            let algorithms = &PROVIDER.signature_verification_algorithms;
            verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
}

/// The function of rustls would give the whole certificate to webpki, which refuses some that
/// `chain` takes.
fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = public_key(certificate).ok_or(CertificateError::BadEncoding)?;
    let key = RawPublicKeyEntity::try_from(&key).or(Err(CertificateError::BadEncoding))?;
    let schemes = PROVIDER.signature_verification_algorithms.mapping.iter();
    let mut algorithms = schemes
        .filter(|(scheme, _)| *scheme == signature.scheme)
        .flat_map(|(_, algorithms)| *algorithms);
    let is_valid = algorithms.any(|algorithm| {
        key.verify_signature(*algorithm, message, signature.signature())
            .is_ok()
    });
    if !is_valid {
        return Err(CertificateError::BadSignature.into());
    }
    Ok(HandshakeSignatureValid::assertion())
}

fn system_time(time: UnixTime) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(time.as_secs())
}

/// A client checks a node's host name. A node checks instead that its peer is a node: peers move,
/// and are found by their IP addresses, and every message between nodes names its recipient.
/// Without the mark of a node, only the host name tells a peer from other holders of the
/// authority's certificates.
#[derive(Debug)]
pub(crate) struct NodeCheck {
    pub trust: Arc<Trust>,
    pub caller: Duty,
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
        if self.trust.rules.takes_any_server && self.trust.authorities.is_empty() {
            return Ok(ServerCertVerified::assertion());
        }
        let checked = self
            .trust
            .check(own, intermediates, Side::Server, system_time(now));
        let parsed = checked.map_err(|why| {
            Error::General(format!("{why}; compare ca.crt on both sides, or renew it"))
        })?;
        let why = match self.caller {
            Duty::Node if parsed.holder.is_node() => return Ok(ServerCertVerified::assertion()),
            Duty::Node => format!("belongs to {}, not to a node", parsed.holder),
            _ if is_valid_for(own, host) => return Ok(ServerCertVerified::assertion()),
            _ => format!(
                "is valid for {}, not for {}; use such an address, or add this one with `calamus \
                 pki node`",
                parsed.host_list(),
                host.to_str()
            ),
        };
        Err(Error::General(format!("the certificate {why}")))
    }

    signature_checks!();
}

/// Asks a client for a certificate, and checks that the client holds its key.
#[derive(Debug)]
pub(crate) struct ClientCheck {
    pub hints: Vec<DistinguishedName>,
    /// The handshake fails without a certificate.
    pub is_mandatory: bool,
    /// If this is set, the handshake fails with a certificate that it does not trust.
    pub required: Option<Arc<Trust>>,
}

impl ClientCertVerifier for ClientCheck {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Some(trust) = &self.required {
            let checked = trust.check(own, intermediates, Side::Client, system_time(now));
            checked.map_err(|why| CertificateError::Other(OtherError(Arc::new(Rejected(why)))))?;
        }
        Ok(ClientCertVerified::assertion())
    }

    signature_checks!();
}
