//! An authority in a directory, and the certificates that it has issued.
//!
//! ```text
//! DIR/ca.crt          the trusted authorities: the current one, and older ones until retired
//! DIR/ca.key          the current authority's key. No node needs it
//! DIR/NAME/           all that one node or user needs: ca.crt, tls.crt, tls.key
//! DIR/NAME@DATABASE/  the same for a user of one database, if another holder has DIR/NAME
//! ```
//!
//! Each file is replaced atomically. `ca.crt` gains an authority before `ca.key` changes, and a
//! holder's key changes before its certificate. So an interrupted command can be repeated, and a
//! reader that sees a new key beside the old certificate keeps its earlier files.

use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use atomic_write_file::AtomicWriteFile;
use atomic_write_file::unix::OpenOptionsExt as _;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, alg_id};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certificate::{Certificate, DATABASE_MARK, Holder, NODE_MARK, REPLICA_MARK};
use crate::der::{self, OCTET_STRING, SEQUENCE};
use crate::files::{self, AUTHORITIES, CERTIFICATE, FileError, KEY};
use crate::host_name::server_name;

/// The name of the authority's key in its directory.
pub const AUTHORITY_KEY: &str = "ca.key";

/// A certificate is valid this long before it is issued, for machines whose clocks lag.
const BACKDATING: Duration = Duration::from_secs(3600);
const PRIVATE: u32 = 0o600;
const PUBLIC: u32 = 0o644;

/// The time this many days from now.
#[must_use]
pub fn in_days(days: u32) -> SystemTime {
    SystemTime::now() + Duration::from_secs(u64::from(days) * 86_400)
}

/// An authority that can sign.
pub struct Authority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    certificate: Certificate,
    /// The contents of `ca.crt`.
    trusted: Vec<u8>,
}

impl Authority {
    /// Creates an authority in `dir`.
    ///
    /// # Errors
    /// If the directory has one already, or cannot be written.
    pub fn create(dir: &Path, expires: SystemTime) -> Result<Authority, FileError> {
        let own_files = [AUTHORITIES, AUTHORITY_KEY].map(|name| dir.join(name));
        if let Some(file) = own_files.iter().find(|file| file.exists()) {
            let next = "add to it with `calamus pki node` or `calamus pki user`, or choose another \
                        directory";
            return Err(FileError::new(file, "there is an authority already", next));
        }
        create_dir(dir)?;
        Authority::begin(dir, &[], expires)
    }

    /// Writes a new authority that is trusted beside `earlier` ones. The newest comes first in the
    /// file.
    fn begin(dir: &Path, earlier: &[u8], expires: SystemTime) -> Result<Authority, FileError> {
        let key = generate_key(dir)?;
        let name = format!("Calamus authority {}", short_id(&key));
        let mut params = named(&name, CertificateParams::default(), expires);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params
            .self_signed(&key)
            .map_err(|error| cannot_sign(dir, &error))?;

        let trusted = [certificate.pem().as_bytes(), earlier].concat();
        write(&dir.join(AUTHORITIES), &trusted, PUBLIC)?;
        let key_pem = key.serialize_pem();
        write(&dir.join(AUTHORITY_KEY), key_pem.as_bytes(), PRIVATE)?;
        Authority::open(dir)
    }

    /// Opens the authority in `dir`.
    ///
    /// # Errors
    /// If its files are unreadable, or do not belong together.
    pub fn open(dir: &Path) -> Result<Authority, FileError> {
        let trusted_path = dir.join(AUTHORITIES);
        let key_path = dir.join(AUTHORITY_KEY);
        if !key_path.exists() {
            let next = "name the directory that `calamus pki init` has made";
            return Err(FileError::new(&key_path, "it does not exist", next));
        }
        let key_der = files::key(&key_path, &files::read(&key_path)?)?;
        let Some(key) = key_pair(&key_der) else {
            let next = "use an authority with P-256, P-384, Ed25519, or RSA of 2048 to 4096 bits";
            return Err(FileError::new(&key_path, "its type is not supported", next));
        };

        let has_key = |der: &CertificateDer<'_>| {
            X509Certificate::from_der(der)
                .is_ok_and(|(_, one)| *one.public_key().subject_public_key.data == *key.der_bytes())
        };
        let trusted = files::certificates(&trusted_path, &files::read(&trusted_path)?)?;
        let found = trusted.iter().find(|(der, _)| has_key(der)).cloned();
        let Some((der, certificate)) = found else {
            let why = format!(
                "it is not the key of an authority in {}",
                trusted_path.display()
            );
            let next = "restore both files from the same copy";
            return Err(FileError::new(&key_path, why, next));
        };

        let issuer =
            Issuer::from_ca_cert_der(&der, key).map_err(|error| cannot_sign(dir, &error))?;
        let trusted = trusted
            .iter()
            .flat_map(|(der, _)| pem(der).into_bytes())
            .collect();
        Ok(Authority {
            dir: dir.to_owned(),
            issuer,
            certificate,
            trusted,
        })
    }

    /// The authority's own certificate.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Writes a new key and certificate for a node, replacing earlier ones, and returns their
    /// directory. The name [`NODE_MARK`] gives a certificate that all nodes can share.
    ///
    /// # Errors
    /// If a host or the name is invalid, a user has that name, or a file cannot be written.
    pub fn issue_node(
        &self,
        name: &str,
        hosts: &[String],
        expires: SystemTime,
    ) -> Result<PathBuf, FileError> {
        self.issue_server(name, NODE_MARK, hosts, expires)
    }

    /// Writes a new key and certificate for a replica, replacing earlier ones, and returns their
    /// directory. An embedded replica needs no hosts.
    ///
    /// # Errors
    /// If a host or the name is invalid, a node or user has that name, or a file cannot be written.
    pub fn issue_replica(
        &self,
        name: &str,
        hosts: &[String],
        expires: SystemTime,
    ) -> Result<PathBuf, FileError> {
        self.refuse_name_of_nodes(name)?;
        self.issue_server(name, REPLICA_MARK, hosts, expires)
    }

    fn issue_server(
        &self,
        name: &str,
        mark: &str,
        hosts: &[String],
        expires: SystemTime,
    ) -> Result<PathBuf, FileError> {
        let hosts: Result<Vec<String>, _> = hosts.iter().map(|host| check_host(host)).collect();
        let hosts = hosts.map_err(|why| {
            FileError::new(
                &self.dir.join(name),
                why,
                "give a host name or an IP address",
            )
        })?;
        let params =
            CertificateParams::new(hosts).map_err(|error| cannot_sign(&self.dir, &error))?;
        let mut params = named(name, params, expires);
        params
            .distinguished_name
            .push(DnType::OrganizationalUnitName, mark);
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
        self.issue(name, Some(mark), params)
    }

    /// Writes a new key and certificate for a user, replacing earlier ones, and returns their
    /// directory.
    ///
    /// # Errors
    /// If the name is invalid, a node has that name, or a file cannot be written.
    pub fn issue_user(&self, name: &str, expires: SystemTime) -> Result<PathBuf, FileError> {
        self.refuse_name_of_nodes(name)?;
        let params = named(name, CertificateParams::default(), expires);
        self.issue(name, None, params)
    }

    /// As [`Self::issue_user`], for a certificate that is valid only in the database of this name.
    /// Its directory is `NAME@DATABASE` if that exists, or if another holder has `NAME`.
    ///
    /// # Errors
    /// If the name is invalid, or a file cannot be written.
    pub fn issue_user_of(
        &self,
        name: &str,
        database: &str,
        expires: SystemTime,
    ) -> Result<PathBuf, FileError> {
        self.refuse_name_of_nodes(name)?;
        let mut dir = self.dir.join(name);
        check_name(name).map_err(|why| FileError::new(&dir, why, "choose another name"))?;
        let longer = format!("{name}@{database}");
        if longer.contains('/') {
            return Err(FileError::new(
                &dir,
                "the database has a `/`",
                "check its name",
            ));
        }
        let mark = format!("{DATABASE_MARK}{database}");
        let is_taken = read_holder(&dir).is_ok_and(|old| mark_of(&old).as_ref() != Some(&mark));
        if is_taken || self.dir.join(&longer).exists() {
            dir = self.dir.join(longer);
        }

        let mut params = named(name, CertificateParams::default(), expires);
        params
            .distinguished_name
            .push(DnType::OrganizationalUnitName, mark.as_str());
        self.issue_in(dir, Some(&mark), params)
    }

    fn refuse_name_of_nodes(&self, name: &str) -> Result<(), FileError> {
        if name == NODE_MARK {
            return Err(FileError::new(
                &self.dir.join(name),
                "that name marks nodes",
                "choose another name",
            ));
        }
        Ok(())
    }

    fn issue(
        &self,
        name: &str,
        mark: Option<&str>,
        params: CertificateParams,
    ) -> Result<PathBuf, FileError> {
        let dir = self.dir.join(name);
        check_name(name).map_err(|why| FileError::new(&dir, why, "choose another name"))?;
        self.issue_in(dir, mark, params)
    }

    fn issue_in(
        &self,
        dir: PathBuf,
        mark: Option<&str>,
        mut params: CertificateParams,
    ) -> Result<PathBuf, FileError> {
        if self.certificate.expires < SystemTime::now() {
            let authority = &self.certificate;
            let why = format!(
                "{} {}, so no node would accept a new certificate",
                authority.holder,
                authority.expiry()
            );
            let next = "replace the authority with `calamus pki rotate`, and then run `calamus pki \
                        renew`";
            return Err(FileError::new(&self.dir.join(AUTHORITIES), why, next));
        }
        if let Ok(old) = read_holder(&dir)
            && mark_of(&old).as_deref() != mark
        {
            let why = format!("it belongs to {}", old.describe_holder());
            return Err(FileError::new(&dir, why, "choose another name"));
        }

        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ClientAuth);
        params.use_authority_key_identifier_extension = true;
        let key = generate_key(&dir)?;
        let certificate = params
            .signed_by(&key, &self.issuer)
            .map_err(|error| cannot_sign(&dir, &error))?;

        create_dir(&dir)?;
        write(&dir.join(AUTHORITIES), &self.trusted, PUBLIC)?;
        write(&dir.join(KEY), key.serialize_pem().as_bytes(), PRIVATE)?;
        write(&dir.join(CERTIFICATE), certificate.pem().as_bytes(), PUBLIC)?;
        Ok(dir)
    }

    /// Issues the certificate in the subdirectory `name` again, with a new key.
    ///
    /// # Errors
    /// If there is no such certificate, or a file cannot be written.
    pub fn renew(&self, name: &str, expires: SystemTime) -> Result<PathBuf, FileError> {
        let dir = self.dir.join(name);
        let old = read_holder(&dir)?;
        if let Some(database) = &old.database {
            let user = old.holder.name();
            if name != user && name != format!("{user}@{database}") {
                let why = format!("it holds the certificate of {}", old.describe_holder());
                return Err(FileError::new(&dir, why, "give it that name"));
            }
            return self.issue_user_of(user, database, expires);
        }
        match &old.holder {
            Holder::Node(named) if named == name => self.issue_node(name, &old.hosts, expires),
            Holder::AnyNode if name == NODE_MARK => self.issue_node(name, &old.hosts, expires),
            Holder::User(named) if named == name && old.is_replica => {
                self.issue_replica(name, &old.hosts, expires)
            }
            Holder::User(named) if named == name => self.issue_user(name, expires),
            other => Err(FileError::new(
                &dir,
                format!("it holds the certificate of {other}"),
                "give it that name",
            )),
        }
    }

    /// The subdirectories that hold a certificate, sorted by name.
    ///
    /// # Errors
    /// If the directory is unreadable.
    pub fn holders(&self) -> Result<Vec<String>, FileError> {
        let entries = fs::read_dir(&self.dir)
            .map_err(|error| FileError::new(&self.dir, error, "check its mode"))?;
        let holders = entries
            .flatten()
            .filter(|entry| entry.path().join(CERTIFICATE).exists());
        let mut names: Vec<String> = holders
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect();
        names.sort();
        Ok(names)
    }

    /// Replaces this authority with a new one. Every `ca.crt` then trusts both; no holder's
    /// certificate changes.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn rotate(self, expires: SystemTime) -> Result<Authority, FileError> {
        let new = Authority::begin(&self.dir, &self.trusted, expires)?;
        new.spread()?;
        Ok(new)
    }

    /// Removes all other authorities from every `ca.crt`.
    ///
    /// # Errors
    /// If a holder's certificate is still signed by one of them, or a file cannot be written.
    pub fn retire_others(mut self) -> Result<Authority, FileError> {
        for name in self.holders()? {
            let dir = self.dir.join(name);
            let issuer = Holder::Authority(read_holder(&dir)?.issuer);
            if issuer != self.certificate.holder {
                let next = "run `calamus pki renew` and hand out the new files first, or remove \
                            that directory";
                return Err(FileError::new(
                    &dir.join(CERTIFICATE),
                    "an older authority has signed it",
                    next,
                ));
            }
        }

        let path = self.dir.join(AUTHORITIES);
        let trusted = files::certificates(&path, &self.trusted)?;
        let current = trusted
            .iter()
            .filter(|(_, parsed)| *parsed == self.certificate);
        self.trusted = current.flat_map(|(der, _)| pem(der).into_bytes()).collect();
        write(&path, &self.trusted, PUBLIC)?;
        self.spread()?;
        Ok(self)
    }

    fn spread(&self) -> Result<(), FileError> {
        for name in self.holders()? {
            let path = self.dir.join(name).join(AUTHORITIES);
            write(&path, &self.trusted, PUBLIC)?;
        }
        Ok(())
    }
}

/// Writes a new key, and a certificate for `hosts` that this key has signed. It creates their
/// directories. An earlier certificate is removed first, so it never lies beside the new key.
///
/// # Errors
/// If a host is invalid, or a file cannot be written.
pub fn self_sign(
    certificate: &Path,
    key: &Path,
    hosts: &[String],
    expires: SystemTime,
) -> Result<(), FileError> {
    let cannot = |error| cannot_sign(certificate, &error);
    let pair = generate_key(key)?;
    let name = format!("Calamus self-signed {}", short_id(&pair));
    let params = CertificateParams::new(hosts).map_err(cannot)?;
    let mut params = named(&name, params, expires);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let signed = params.self_signed(&pair).map_err(cannot)?;

    for dir in certificate.parent().into_iter().chain(key.parent()) {
        create_dir(dir)?;
    }
    if certificate.exists() {
        fs::remove_file(certificate).map_err(|error| cannot_write(certificate, &error))?;
    }
    write(key, pair.serialize_pem().as_bytes(), PRIVATE)?;
    write(certificate, signed.pem().as_bytes(), PUBLIC)
}

/// Tells signers apart by name, as a file of several trusted ones requires.
fn short_id(key: &KeyPair) -> String {
    let last = key.der_bytes().iter().rev().take(4);
    last.map(|byte| format!("{byte:02x}")).collect()
}

/// Checks that a holder's name can be a common name and the name of a directory.
///
/// # Errors
/// Fails with the rule for names if the name breaks it.
pub fn check_name(name: &str) -> Result<String, String> {
    let is_usable = (1..=64).contains(&name.len())
        && !name.starts_with('.')
        && !name.contains(|c: char| c == '/' || c.is_control())
        && ![AUTHORITIES, AUTHORITY_KEY].contains(&name);
    let rule = "a name has 1 to 64 bytes, no `/` and no leading dot, and is not that of the \
                authority's files";
    if is_usable {
        Ok(name.to_owned())
    } else {
        Err(rule.to_owned())
    }
}

/// Returns the host name or IP address as a certificate holds it. A name may begin with `*.`.
///
/// # Errors
/// Fails if the text is neither a host name nor an IP address.
pub fn check_host(host: &str) -> Result<String, String> {
    let host = host.trim().trim_matches(['[', ']']);
    let without_wildcard = host.strip_prefix("*.").unwrap_or(host);
    let has_zone = host.contains('%');
    if server_name(without_wildcard).is_none() || has_zone {
        return Err(format!(
            "{host:?} is not a host name or IP address without a port"
        ));
    }
    Ok(host.to_owned())
}

/// Loads a key in any of its encodings. rcgen reads only PKCS #8, which is a wrapper around the
/// other two.
fn key_pair(key: &PrivateKeyDer<'_>) -> Option<KeyPair> {
    const VERSION_0: &[u8] = &[0x02, 0x01, 0x00];
    let algorithms = match key {
        PrivateKeyDer::Pkcs1(_) => vec![alg_id::RSA_ENCRYPTION],
        PrivateKeyDer::Sec1(_) => vec![alg_id::ECDSA_P256, alg_id::ECDSA_P384],
        _ => return KeyPair::try_from(key).ok(),
    };
    algorithms.iter().find_map(|algorithm| {
        let fields = [
            VERSION_0,
            &der::wrap(SEQUENCE, algorithm),
            &der::wrap(OCTET_STRING, key.secret_der()),
        ]
        .concat();
        let wrapped = PrivateKeyDer::Pkcs8(der::wrap(SEQUENCE, &fields).into());
        KeyPair::try_from(&wrapped).ok()
    })
}

/// The organisational unit that says what kind of holder it has.
fn mark_of(certificate: &Certificate) -> Option<String> {
    if let Some(database) = &certificate.database {
        return Some(format!("{DATABASE_MARK}{database}"));
    }
    if certificate.is_replica {
        return Some(REPLICA_MARK.to_owned());
    }
    certificate.holder.is_node().then(|| NODE_MARK.to_owned())
}

fn read_holder(dir: &Path) -> Result<Certificate, FileError> {
    let path = dir.join(CERTIFICATE);
    let mut chain = files::certificates(&path, &files::read(&path)?)?;
    let (_, certificate) = chain.swap_remove(0);
    Ok(certificate)
}

fn named(name: &str, mut params: CertificateParams, expires: SystemTime) -> CertificateParams {
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (expires.min(SystemTime::now()) - BACKDATING).into();
    params.not_after = expires.into();
    params
}

fn pem(der: &CertificateDer<'_>) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der.to_vec()), config)
}

/// An ECDSA key on P-256, which every TLS library takes. P-384, the default of rcgen, slows
/// handshakes and so failovers.
fn generate_key(dir: &Path) -> Result<KeyPair, FileError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(|error| cannot_sign(dir, &error))
}

fn cannot_sign(dir: &Path, error: &rcgen::Error) -> FileError {
    FileError::new(
        dir,
        format!("no certificate can be made: {error}"),
        "check the names and the authority's files",
    )
}

fn cannot_write(path: &Path, error: &io::Error) -> FileError {
    FileError::new(
        path,
        error,
        "check the permissions and the free space, and repeat the command",
    )
}

fn create_dir(dir: &Path) -> Result<(), FileError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| cannot_write(dir, &error))
}

/// Replaces a file atomically and durably. It never has a wider mode than `mode`.
///
/// # Errors
/// If a step fails. The file then has its old or its new contents.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FileError> {
    replace(path, bytes, mode).map_err(|error| cannot_write(path, &error))
}

fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    // A new key must not inherit a wider mode, or another owner, from the file that it replaces.
    let mut file = AtomicWriteFile::options()
        .mode(mode)
        .preserve_mode(false)
        .preserve_owner(false)
        .open(path)?;
    file.write_all(bytes)?;
    file.commit()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_private_file_does_not_inherit_the_mode_of_a_public_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(KEY);
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(PUBLIC)).unwrap();

        write(&path, b"new", PRIVATE).unwrap();

        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, PRIVATE);
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn an_expired_authority_issues_nothing_until_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let expired = Authority::create(dir.path(), SystemTime::now() - BACKDATING).unwrap();
        let error = expired.issue_user("ann", in_days(1)).unwrap_err();
        assert!(error.to_string().contains("pki rotate"), "{error}");
        assert!(!dir.path().join("ann").exists());

        let new = expired.rotate(in_days(2)).unwrap();
        new.issue_user("ann", in_days(1)).unwrap();
    }

    #[test]
    fn keys_are_on_the_curve_with_fast_handshakes() {
        let key = generate_key(Path::new("certs")).expect("a key");
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}
