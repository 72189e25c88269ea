//! Lets webpki check two kinds of certificate that etcd takes and that webpki refuses for their
//! form alone: X.509 version 1, and a holder's certificate that is marked `CA:TRUE`.
//!
//! webpki gets a *stand-in*: the same certificate as version 3, or marked `CA:FALSE`. Its dates,
//! names, usages, issuer and key are those of the original, so webpki makes all its checks. Where
//! webpki verifies the signature of the stand-in, [`OverOriginal`] verifies it over the original
//! bytes instead.
//!
//! So a stand-in passes only if an authority has signed its original. It cannot serve as an
//! intermediate certificate either, because webpki refuses an issuer that is not marked `CA:TRUE`,
//! and a holder that is.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::asn1_rs::Any;
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::der::{self, SEQUENCE};

/// The first field of the signed part. Version 1 omits it.
const VERSION_3: [u8; 5] = [0xa0, 0x03, 0x02, 0x01, 0x02];
const TRUE: u8 = 0xff;
const FALSE: u8 = 0x00;

/// A holder's certificate in a form that webpki takes. Most certificates are their own stand-ins.
pub(crate) struct StandIn {
    pub der: CertificateDer<'static>,
    signed: Vec<u8>,
    signed_originally: Vec<u8>,
}

impl StandIn {
    /// A malformed certificate is left as it is, for webpki to refuse.
    pub fn of(original: &CertificateDer<'_>) -> StandIn {
        let unchanged = || StandIn {
            der: original.clone().into_owned(),
            signed: Vec::new(),
            signed_originally: Vec::new(),
        };
        StandIn::rewrite(original).unwrap_or_else(unchanged)
    }

    fn rewrite(original: &[u8]) -> Option<StandIn> {
        let (trailing, parsed) = X509Certificate::from_der(original).ok()?;
        if !trailing.is_empty() {
            return None;
        }
        let signed_originally: &[u8] = parsed.tbs_certificate.as_ref();
        let signed = as_version_3(signed_originally).or_else(|| without_authority_mark(&parsed))?;
        let signature = contents(original)?.get(signed_originally.len()..)?;
        let der = der::wrap(SEQUENCE, &[&signed, signature].concat());
        Some(StandIn {
            der: der.into(),
            signed,
            signed_originally: signed_originally.to_vec(),
        })
    }

    /// The form of `algorithm` for checking the chain of this stand-in.
    pub fn adapt(
        &self,
        algorithm: &'static dyn SignatureVerificationAlgorithm,
    ) -> OverOriginal<'_> {
        OverOriginal {
            algorithm,
            signed: &self.signed,
            signed_originally: &self.signed_originally,
        }
    }
}

fn contents(encoded: &[u8]) -> Option<&[u8]> {
    Any::from_der(encoded).ok().map(|(_, value)| value.data)
}

/// `None` if the certificate names its version.
fn as_version_3(signed: &[u8]) -> Option<Vec<u8>> {
    let fields = contents(signed)?;
    if fields.first() == VERSION_3.first() {
        return None;
    }
    Some(der::wrap(SEQUENCE, &[&VERSION_3, fields].concat()))
}

/// `None` if the certificate is not marked `CA:TRUE`.
fn without_authority_mark(parsed: &X509Certificate<'_>) -> Option<Vec<u8>> {
    let constraints = parsed
        .get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS)
        .ok()??;
    let [SEQUENCE, _, 0x01, 0x01, mark @ TRUE, ..] = constraints.value else {
        return None;
    };
    let original: &[u8] = parsed.tbs_certificate.as_ref();
    let mut signed = original.to_vec();
    signed[original.element_offset(mark)?] = FALSE;
    Some(signed)
}

/// An algorithm that verifies the original where it is asked about the stand-in.
#[derive(Debug)]
pub(crate) struct OverOriginal<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    signed: &'a [u8],
    signed_originally: &'a [u8],
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = if message == self.signed {
            self.signed_originally
        } else {
            message
        };
        self.algorithm
            .verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

#[cfg(all(test, feature = "pki"))]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    /// The signature covers `signed_originally`, so a stand-in must never say anything else about
    /// its holder.
    #[test]
    fn damage_never_panics_and_a_stand_in_keeps_its_subject_and_key() {
        let mut parameters = CertificateParams::new(["localhost".to_owned()]).unwrap();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let whole = parameters
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
            .der()
            .to_vec();
        let mut rewritten = 0;
        for place in 0..whole.len() {
            for byte in [0, 1, 0x30, 0x80, 0xa0, 0xff, !whole[place]] {
                let mut bytes = whole.clone();
                bytes[place] = byte;
                let Some(stand_in) = StandIn::rewrite(&bytes) else {
                    continue;
                };
                let Ok((_, parsed)) = X509Certificate::from_der(&stand_in.der) else {
                    continue;
                };
                let (_, original) = X509Certificate::from_der(&bytes).unwrap();
                assert_eq!(
                    parsed.subject().as_raw(),
                    original.subject().as_raw(),
                    "byte {byte} at {place}"
                );
                assert_eq!(
                    parsed.public_key().raw,
                    original.public_key().raw,
                    "byte {byte} at {place}"
                );
                rewritten += 1;
            }
        }
        assert!(
            rewritten > whole.len(),
            "only {rewritten} certificates got a stand-in"
        );
    }
}
