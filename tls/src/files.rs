//! Reads PEM files, and explains what is wrong with one. No error quotes the contents of a file.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use x509_parser::parse_x509_crl;

use crate::certificate::Certificate;

/// The first byte of a revocation list in DER.
const DER_SEQUENCE: u8 = 0x30;

/// The name of the trusted authorities' file in a directory. The three names are those of a
/// Kubernetes TLS secret.
pub const AUTHORITIES: &str = "ca.crt";
/// The name of the holder's certificate in a directory.
pub const CERTIFICATE: &str = "tls.crt";
/// The name of the holder's key in a directory.
pub const KEY: &str = "tls.key";

/// A system's whole list of authorities is a quarter of this.
const MAX_BYTES: u64 = 1 << 20;

/// The files of one side of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    pub(crate) authorities: Option<PathBuf>,
    /// The certificate and the key.
    pub(crate) own: Option<(PathBuf, PathBuf)>,
    /// The certificate and the key for outgoing connections, if they are not `own`.
    pub(crate) caller: Option<(PathBuf, PathBuf)>,
    pub(crate) revocations: Option<PathBuf>,
}

impl Files {
    /// Trusts the authorities in this file, and presents no certificate.
    pub fn trusting(authorities: impl Into<PathBuf>) -> Files {
        Files {
            authorities: Some(authorities.into()),
            ..Files::without_authorities()
        }
    }

    /// Asks no caller for a certificate. Outgoing connections trust the authorities of the
    /// operating system.
    #[must_use]
    pub fn without_authorities() -> Files {
        Files {
            authorities: None,
            own: None,
            caller: None,
            revocations: None,
        }
    }

    /// Presents this certificate on outgoing connections, instead of that of [`Self::presenting`].
    #[must_use]
    pub fn calling_with(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Files {
        Files {
            caller: Some((certificate.into(), key.into())),
            ..self
        }
    }

    /// Refuses the certificates on the revocation lists in this file, which is PEM or DER.
    #[must_use]
    pub fn revoking(self, lists: impl Into<PathBuf>) -> Files {
        Files {
            revocations: Some(lists.into()),
            ..self
        }
    }

    /// Presents this certificate, which intermediate ones may follow in the same file.
    #[must_use]
    pub fn presenting(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Files {
        Files {
            own: Some((certificate.into(), key.into())),
            ..self
        }
    }

    /// Uses `ca.crt` in a directory and, if either exists, `tls.crt` and `tls.key`.
    pub fn in_dir(dir: impl AsRef<Path>) -> Files {
        let dir = dir.as_ref();
        let certificate = dir.join(CERTIFICATE);
        let key = dir.join(KEY);
        let files = Files::trusting(dir.join(AUTHORITIES));
        if certificate.exists() || key.exists() {
            files.presenting(certificate, key)
        } else {
            files
        }
    }

    /// The file of the certificate, if there is one.
    #[must_use]
    pub fn certificate(&self) -> Option<&Path> {
        self.own
            .as_ref()
            .map(|(certificate, _)| certificate.as_path())
    }

    /// The file of the key, if there is one.
    #[must_use]
    pub fn key(&self) -> Option<&Path> {
        self.own.as_ref().map(|(_, key)| key.as_path())
    }

    /// The files of all keys.
    pub fn keys(&self) -> impl Iterator<Item = &Path> {
        self.own
            .iter()
            .chain(&self.caller)
            .map(|(_, key)| key.as_path())
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &PathBuf> {
        let pairs = self
            .own
            .iter()
            .chain(&self.caller)
            .flat_map(|(certificate, key)| [certificate, key]);
        self.authorities
            .iter()
            .chain(pairs)
            .chain(&self.revocations)
    }
}

/// A file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot use {}: {why}; {next}", path.display())]
#[non_exhaustive]
pub struct FileError {
    /// The file.
    pub path: PathBuf,
    /// The cause.
    pub why: String,
    /// The way out.
    pub next: String,
}

impl FileError {
    /// Creates an error.
    pub fn new(path: &Path, why: impl ToString, next: impl Into<String>) -> FileError {
        FileError {
            path: path.to_owned(),
            why: why.to_string(),
            next: next.into(),
        }
    }
}

/// Reads a file of at most 1 MiB.
///
/// # Errors
/// Fails if the file cannot be read, or is larger than 1 MiB.
pub fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes));
    read.map_err(|error| {
        FileError::new(
            path,
            error,
            "check the path, and that this user may read the file",
        )
    })?;
    if bytes.len() as u64 > MAX_BYTES {
        return Err(FileError::new(
            path,
            "it is larger than 1 MiB",
            "check the path",
        ));
    }
    Ok(bytes)
}

/// Returns a warning if users other than its owner may read this secret. Root may share a file with
/// a group.
#[must_use]
pub fn exposure(path: &Path) -> Option<String> {
    #[cfg(unix)]
    {
        use std::os::unix::fs::MetadataExt;
        let metadata = std::fs::metadata(path).ok()?;
        let forbidden = if metadata.uid() == 0 { 0o004 } else { 0o044 };
        if !metadata.is_file() || metadata.mode() & forbidden == 0 {
            return None;
        }
        let path = path.display();
        Some(format!(
            "other users may read {path}; run `chmod 600 {path}`"
        ))
    }
    #[cfg(not(unix))]
    None
}

/// PEM is ASCII, so dropping all other bytes removes a byte order mark and decodes UTF-16. Lines
/// are trimmed.
fn pem_text(bytes: &[u8]) -> String {
    let text: String = bytes
        .iter()
        .filter(|byte| (1..128).contains(*byte))
        .map(|byte| char::from(*byte))
        .collect();
    text.split(['\r', '\n'])
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// The error for a file without a `wanted` section. `tool` is the OpenSSL command that converts
/// one.
fn not_found(path: &Path, bytes: &[u8], wanted: &str, tool: &str) -> FileError {
    let text = pem_text(bytes);
    let shown = path.display();
    let (why, next) = match bytes {
        _ if text.contains("-----BEGIN CERTIFICATE REQUEST") => (
            "it holds a signing request".to_owned(),
            "pass the certificate that the authority returned".to_owned(),
        ),
        _ if text.contains("-----BEGIN") => (
            format!("it holds no complete {wanted}"),
            "check that certificate and key are not swapped, and that the whole file was copied"
                .to_owned(),
        ),
        [0x30, 0x80..=0x84 | 0x2e | 0x41 | 0x77, ..] => (
            "it is binary DER or PKCS #12, not PEM".to_owned(),
            format!(
                "convert it with `openssl {tool} -inform der -in {shown}` or `openssl pkcs12 \
                 -nodes -in {shown}`"
            ),
        ),
        _ if text.is_empty() => ("it is empty".to_owned(), "copy the file again".to_owned()),
        _ => (
            "it is not PEM".to_owned(),
            format!("pass a {wanted} that begins with a line `-----BEGIN`"),
        ),
    };
    FileError::new(path, why, next)
}

/// Parses the certificates in the contents of `path`. Returns at least one.
///
/// # Errors
/// Fails if the file holds no PEM certificate, or if any of its certificates is malformed.
pub fn certificates(
    path: &Path,
    bytes: &[u8],
) -> Result<Vec<(CertificateDer<'static>, Certificate)>, FileError> {
    let found: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(pem_text(bytes).as_bytes()).collect();
    let found = found.unwrap_or_default();
    if found.is_empty() {
        return Err(not_found(path, bytes, "certificate", "x509"));
    }

    let mut certificates = Vec::new();
    for der in found {
        let Some(parsed) = Certificate::parse(&der) else {
            let why = "it holds a malformed certificate";
            return Err(FileError::new(path, why, "copy the file again"));
        };
        certificates.push((der, parsed));
    }
    Ok(certificates)
}

/// Parses the revocation lists in the contents of `path`, and returns their serial numbers without
/// leading zeros.
pub(crate) fn revoked_serials(path: &Path, bytes: &[u8]) -> Result<Vec<Vec<u8>>, FileError> {
    let unusable = || {
        let next = "pass a whole list in PEM or DER, as `openssl ca -gencrl` writes it";
        FileError::new(path, "it holds no complete revocation list", next)
    };
    let lists: Result<Vec<_>, _> =
        CertificateRevocationListDer::pem_slice_iter(pem_text(bytes).as_bytes()).collect();
    let mut lists = lists.map_err(|_| unusable())?;
    if lists.is_empty() {
        if bytes.first() != Some(&DER_SEQUENCE) {
            return Err(unusable());
        }
        lists.push(bytes.to_vec().into());
    }

    let mut serials = Vec::new();
    for list in &lists {
        let mut rest: &[u8] = list;
        while !rest.is_empty() {
            let (after, parsed) = parse_x509_crl(rest).map_err(|_| unusable())?;
            serials.extend(
                parsed
                    .iter_revoked_certificates()
                    .map(|revoked| revoked.serial().to_bytes_be()),
            );
            rest = after.trim_ascii_start();
        }
    }
    Ok(serials)
}

/// Parses the private key in the contents of `path`.
///
/// # Errors
/// Fails if the file holds no PEM private key, or if the key is encrypted with a passphrase.
pub fn key(path: &Path, bytes: &[u8]) -> Result<PrivateKeyDer<'static>, FileError> {
    let text = pem_text(bytes);
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        let next = format!(
            "decrypt it with `openssl pkey -in {} -out NEW`, and keep NEW private",
            path.display()
        );
        return Err(FileError::new(
            path,
            "the key is encrypted with a passphrase",
            next,
        ));
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|_| not_found(path, bytes, "private key", "pkey"))
}
