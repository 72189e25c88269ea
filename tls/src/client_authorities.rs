//! The authorities that one database trusts for its clients, in place of the cluster's.

use std::path::Path;
use std::time::SystemTime;

use ring::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;

use crate::certificate::Certificate;
use crate::chain::Side;
use crate::files::{self, FileError};
use crate::rules::Rules;
use crate::trust::Trust;

/// Some certificates of authorities. As in etcd, one that is no authority is trusted only for itself.
#[derive(Clone, Debug)]
pub struct ClientAuthorities(Vec<(CertificateDer<'static>, Certificate)>);

impl ClientAuthorities {
    /// Reads the certificates in PEM text, and ignores everything else there. `path` names the text
    /// in an error.
    ///
    /// # Errors
    /// If the text has no certificate, one is unusable, or all have expired.
    pub fn from_pem(path: &Path, text: &[u8]) -> Result<ClientAuthorities, FileError> {
        let found = files::certificates(path, text)?;
        Trust::new(Rules::default()).add_parsed(path, &found)?;
        Ok(ClientAuthorities(found))
    }

    /// The reverse of [`Self::to_der`]. It leaves out a certificate that is malformed.
    #[must_use]
    pub fn from_der(certificates: &[impl AsRef<[u8]>]) -> ClientAuthorities {
        let parse = |der: &[u8]| Some((der.to_vec().into(), Certificate::parse(der)?));
        let parsed = certificates.iter().filter_map(|der| parse(der.as_ref()));
        ClientAuthorities(parsed.collect())
    }

    /// Each certificate in DER.
    #[must_use]
    pub fn to_der(&self) -> Vec<Vec<u8>> {
        self.0.iter().map(|(der, _)| der.to_vec()).collect()
    }

    /// Each certificate, with the SHA-256 of its DER in hex.
    pub fn with_fingerprints(&self) -> impl Iterator<Item = (&Certificate, String)> {
        self.0.iter().map(|(der, certificate)| {
            let hash = digest(&SHA256, der);
            let digits = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
            (certificate, digits.collect())
        })
    }

    /// Checks the chain that a client presented at the time `at`, and returns the client's
    /// certificate.
    ///
    /// # Errors
    /// Why the chain leads to none of the authorities that have not expired.
    pub fn check_client(
        &self,
        chain: &[CertificateDer<'_>],
        at: SystemTime,
    ) -> Result<Certificate, String> {
        let (first, rest) = chain.split_first().ok_or("there is no certificate")?;
        let trust = self.trust().map_err(|error| error.why)?;
        trust.check(first, rest, Side::Client, at)
    }

    pub(crate) fn trust(&self) -> Result<Trust, FileError> {
        let path = Path::new("");
        if self.0.is_empty() {
            return Err(FileError::new(path, "no authority is trusted", ""));
        }
        let mut trust = Trust::new(Rules::default());
        trust.add_parsed(path, &self.0)?;
        Ok(trust)
    }
}
