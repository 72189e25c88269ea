//! Whether the other side's certificate is trusted: its chain, the revocation list and the lists of
//! allowed names.

use std::collections::HashSet;
use std::path::Path;
use std::time::SystemTime;

use rustls::DistinguishedName;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certificate::Certificate;
use crate::chain::{self, Anchor, Distrust, Side};
use crate::files::{self, FileError};
use crate::host_name::is_valid_for_host;
use crate::rules::Rules;

#[derive(Debug)]
pub(crate) struct Trust {
    anchors: Vec<Anchor>,
    /// All certificates of the file that have not expired.
    pub authorities: Vec<Certificate>,
    /// As in etcd, a serial number on the list is refused whichever authority has issued it.
    revoked: HashSet<Vec<u8>>,
    pub rules: Rules,
}

impl Trust {
    /// Trusts no certificate yet.
    pub fn new(rules: Rules) -> Trust {
        Trust {
            anchors: Vec::new(),
            authorities: Vec::new(),
            revoked: HashSet::new(),
            rules,
        }
    }

    /// Trusts the certificates in the contents of `path`.
    pub fn add_authorities(&mut self, path: &Path, bytes: &[u8]) -> Result<(), FileError> {
        self.add_parsed(path, &files::certificates(path, bytes)?)
    }

    /// Trusts the certificates that were `found` in `path`. There must be at least one.
    pub fn add_parsed(
        &mut self,
        path: &Path,
        found: &[(CertificateDer<'static>, Certificate)],
    ) -> Result<(), FileError> {
        for (der, parsed) in found {
            if parsed.expires <= SystemTime::now() {
                continue;
            }
            let Some(anchor) = Anchor::new(der) else {
                let why = format!("the certificate of {} is malformed", parsed.holder);
                let next = "remove that certificate from the file";
                return Err(FileError::new(path, why, next));
            };
            self.anchors.push(anchor);
            self.authorities.push(parsed.clone());
        }
        if self.authorities.is_empty() {
            let (_, first) = &found[0];
            let why = format!("the certificate of {} {}", first.holder, first.expiry());
            return Err(FileError::new(
                path,
                why,
                "replace the authority: see `calamus pki rotate`",
            ));
        }
        Ok(())
    }

    /// Trusts the authorities of the operating system.
    pub fn add_system_authorities(&mut self) {
        let found = rustls_native_certs::load_native_certs().certs;
        self.anchors.extend(found.iter().filter_map(Anchor::new));
    }

    /// Refuses the certificates that the revocation lists in the contents of `path` name.
    pub fn add_revocations(&mut self, path: &Path, bytes: &[u8]) -> Result<(), FileError> {
        self.revoked.extend(files::revoked_serials(path, bytes)?);
        Ok(())
    }

    /// The names that tell a client which certificate to present. Without any, it presents the one
    /// that it has.
    pub fn hints(&self) -> Vec<DistinguishedName> {
        if self.anchors.iter().all(|anchor| anchor.may_issue) {
            self.anchors.iter().map(Anchor::name).collect()
        } else {
            Vec::new()
        }
    }

    /// Whether both trust an authority with the same key.
    pub fn overlaps(&self, other: &Trust) -> bool {
        let mut authorities = self.anchors.iter().filter(|own| own.may_issue);
        authorities.any(|own| {
            let mut others = other.anchors.iter();
            others.any(|other| other.public_key == own.public_key)
        })
    }

    /// Checks a holder's certificate and the ones that came with it. An error is a whole sentence.
    pub fn check(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        side: Side,
        at: SystemTime,
    ) -> Result<Certificate, String> {
        let parsed = Certificate::parse_holder(own).ok_or("the certificate is malformed")?;
        let why = if let Err(distrust) = self.check_chain(own, intermediates, side, at) {
            distrust.explain(&parsed)
        } else if self.is_revoked(own) {
            "is on the revocation list".to_owned()
        } else if intermediates.iter().any(|one| self.is_revoked(one)) {
            "depends on a certificate that is on the revocation list".to_owned()
        } else if let Err(why) = self.check_names(own, &parsed) {
            why
        } else {
            return Ok(parsed);
        };
        Err(format!("the certificate of {} {why}", parsed.holder))
    }

    pub fn check_chain(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        side: Side,
        at: SystemTime,
    ) -> Result<(), Distrust> {
        chain::check(own, intermediates, &self.anchors, side, at)
    }

    fn is_revoked(&self, der: &CertificateDer<'_>) -> bool {
        if self.revoked.is_empty() {
            return false;
        }
        X509Certificate::from_der(der)
            .is_ok_and(|(_, parsed)| self.revoked.contains(&parsed.serial.to_bytes_be()))
    }

    fn check_names(&self, own: &CertificateDer<'_>, parsed: &Certificate) -> Result<(), String> {
        let Rules {
            allowed_names,
            allowed_hosts,
            ..
        } = &self.rules;
        let has_allowed_name = allowed_names.is_empty()
            || allowed_names
                .iter()
                .any(|name| name == parsed.holder.name());
        if !has_allowed_name {
            return Err("has none of the allowed common names".to_owned());
        }

        let has_allowed_host = allowed_hosts.is_empty()
            || allowed_hosts
                .iter()
                .any(|host| is_valid_for_host(own, host));
        if !has_allowed_host {
            return Err(format!(
                "is valid for {}, and for none of the allowed hosts",
                parsed.host_list()
            ));
        }
        Ok(())
    }
}
