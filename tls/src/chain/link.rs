//! One certificate of a path, and the checks that need at most its issuer.

use std::collections::HashSet;
use std::time::SystemTime;

use rustls::pki_types::SubjectPublicKeyInfoDer;
use webpki::RawPublicKeyEntity;
use x509_parser::asn1_rs::Any;
use x509_parser::extensions::{
    BasicConstraints, ExtendedKeyUsage, GeneralName, KeyUsage, NameConstraints, ParsedExtension,
    X509Extension,
};
use x509_parser::oid_registry as ids;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use super::names;
use super::policies::PolicyRules;
use super::{Fault, Side};
use crate::certificate::{common_name, time};
use crate::provider::PROVIDER;

pub(super) struct Link<'a> {
    parsed: X509Certificate<'a>,
    /// The contents of the identifier of the signature's algorithm.
    algorithm: &'a [u8],
    basic_constraints: Option<BasicConstraints>,
    key_usage: Option<KeyUsage>,
    extended_usage: Option<ExtendedKeyUsage<'a>>,
    /// The first critical extension that no check here covers.
    unsupported: Option<String>,
    /// Its alternative names.
    pub names: Vec<GeneralName<'a>>,
    pub name_constraints: Option<NameConstraints<'a>>,
    pub policy_rules: PolicyRules,
}

impl<'a> Link<'a> {
    /// Returns `None` if the certificate is malformed, or says one thing twice.
    pub fn parse(der: &'a [u8]) -> Option<Link<'a>> {
        let (trailing, parsed) = X509Certificate::from_der(der).ok()?;
        if !trailing.is_empty() || parsed.signature_algorithm != parsed.tbs_certificate.signature {
            return None;
        }
        if parsed.version().0 > X509Version::V3.0 {
            return None;
        }
        let extensions = parsed.extensions().to_vec();
        let mut link = Link {
            parsed,
            algorithm: signature_algorithm(der)?,
            basic_constraints: None,
            key_usage: None,
            extended_usage: None,
            unsupported: None,
            names: Vec::new(),
            name_constraints: None,
            policy_rules: PolicyRules::default(),
        };
        let mut seen = HashSet::new();
        for extension in &extensions {
            if !seen.insert(extension.oid.as_bytes()) {
                return None;
            }
            let is_understood = link.take_up(extension)?;
            if extension.critical && !is_understood {
                let id = || extension.oid.to_id_string();
                link.unsupported.get_or_insert_with(id);
            }
        }
        Some(link)
    }

    /// Returns whether the checks cover all of the extension, or `None` if it is malformed.
    fn take_up(&mut self, extension: &X509Extension<'a>) -> Option<bool> {
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(found) => {
                self.basic_constraints = Some(found.clone())
            }
            ParsedExtension::KeyUsage(found) => self.key_usage = Some(*found),
            ParsedExtension::ExtendedKeyUsage(found) => self.extended_usage = Some(found.clone()),
            ParsedExtension::SubjectAlternativeName(found) => {
                self.names.clone_from(&found.general_names);
                if self.names.iter().any(names::is_malformed) {
                    return None;
                }
                return Some(self.names.iter().any(names::is_of_known_kind));
            }
            ParsedExtension::NameConstraints(found) => {
                self.name_constraints = Some(found.clone());
                return names::are_all_known(found, extension.value);
            }
            ParsedExtension::CRLDistributionPoints(_) => {}
            ParsedExtension::ParseError { .. } if restricts(extension) => return None,
            other => return Some(self.policy_rules.take_up(other)),
        }
        Some(true)
    }

    pub fn subject(&self) -> &[u8] {
        self.parsed.subject().as_raw()
    }

    pub fn issuer(&self) -> &[u8] {
        self.parsed.issuer().as_raw()
    }

    /// The whole `SubjectPublicKeyInfo`.
    pub fn public_key(&self) -> &[u8] {
        self.parsed.public_key().raw
    }

    pub fn common_name(&self) -> String {
        common_name(self.parsed.subject())
    }

    /// A path that has both would be a loop.
    pub fn has_identity_of(&self, other: &Link<'_>) -> bool {
        self.subject() == other.subject()
            && self.public_key() == other.public_key()
            && self.names == other.names
    }

    /// The checks that hold for every certificate of a path.
    pub fn check_alone(&self, side: Side, at: SystemTime) -> Result<(), Fault> {
        if let Some(id) = &self.unsupported {
            return Err(Fault::CriticalExtension(id.clone()));
        }
        let begins = time(self.parsed.validity().not_before);
        if at < begins {
            return Err(Fault::NotValidBefore(begins));
        }
        let expires = time(self.parsed.validity().not_after);
        if at > expires {
            return Err(Fault::Expired(expires));
        }
        let allows_side = self.extended_usage.as_ref().is_none_or(|usage| match side {
            Side::Client => usage.any || usage.client_auth,
            Side::Server => usage.any || usage.server_auth,
        });
        if !allows_side {
            return Err(Fault::Usage);
        }
        Ok(())
    }

    /// Whether it may sign certificates, provided that it is trusted.
    pub fn may_issue(&self) -> bool {
        let is_authority = match &self.basic_constraints {
            Some(constraints) => constraints.ca,
            // Version 1 has no place for the mark of an authority.
            None => self.parsed.version() != X509Version::V3,
        };
        let may_sign = |usage: KeyUsage| usage.flags == 0 || usage.key_cert_sign();
        is_authority && self.key_usage.is_none_or(may_sign)
    }

    pub fn check_as_issuer(
        &self,
        is_trusted: bool,
        intermediates_below: usize,
    ) -> Result<(), Fault> {
        // Otherwise any holder of a certificate of version 1 could issue further ones.
        let is_marked =
            self.basic_constraints.is_some() && self.parsed.version() == X509Version::V3;
        if !self.may_issue() || !(is_trusted || is_marked) {
            return Err(Fault::NoAuthority);
        }
        let constraints = self.basic_constraints.as_ref();
        let limit = constraints.and_then(|constraints| constraints.path_len_constraint);
        if limit.is_some_and(|limit| intermediates_below > limit as usize) {
            return Err(Fault::PathTooLong);
        }
        Ok(())
    }

    /// Whether the key of `issuer` has made this certificate's signature.
    pub fn is_signed_by(&self, issuer: &Link<'_>) -> Result<bool, Fault> {
        let key = SubjectPublicKeyInfoDer::from(issuer.public_key());
        let Ok(key) = RawPublicKeyEntity::try_from(&key) else {
            return Ok(false);
        };
        let signed = self.parsed.tbs_certificate.as_ref();
        let signature = &self.parsed.signature_value.data;
        let mut is_for_other_keys = false;
        // One identifier stands for ECDSA on several curves.
        for algorithm in PROVIDER.signature_verification_algorithms.all {
            if algorithm.signature_alg_id().as_ref() != self.algorithm {
                continue;
            }
            is_for_other_keys = !issuer.has_key_of_family(&algorithm.public_key_alg_id());
            match key.verify_signature(*algorithm, signed, signature) {
                Err(webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_)) => {}
                verified => return Ok(verified.is_ok()),
            }
        }
        if is_for_other_keys {
            return Ok(false);
        }
        Err(Fault::UnsupportedSignature)
    }

    /// `identifier` begins with that of a family, such as RSA or all elliptic curves.
    fn has_key_of_family(&self, identifier: &[u8]) -> bool {
        let own = self.parsed.public_key().algorithm.algorithm.as_bytes();
        Any::from_der(identifier).is_ok_and(|(_, family)| family.data == own)
    }
}

/// A certificate is a sequence of the signed part, this identifier and the signature.
fn signature_algorithm(der: &[u8]) -> Option<&[u8]> {
    let (_, whole) = Any::from_der(der).ok()?;
    let (after_signed_part, _) = Any::from_der(whole.data).ok()?;
    let (_, identifier) = Any::from_der(after_signed_part).ok()?;
    Some(identifier.data)
}

/// Whether ignoring the extension could let a chain pass that must fail.
fn restricts(extension: &X509Extension<'_>) -> bool {
    [
        ids::OID_X509_EXT_BASIC_CONSTRAINTS,
        ids::OID_X509_EXT_KEY_USAGE,
        ids::OID_X509_EXT_EXTENDED_KEY_USAGE,
        ids::OID_X509_EXT_SUBJECT_ALT_NAME,
        ids::OID_X509_EXT_NAME_CONSTRAINTS,
        ids::OID_X509_EXT_POLICY_CONSTRAINTS,
        ids::OID_X509_EXT_POLICY_MAPPINGS,
        ids::OID_X509_EXT_INHIBIT_ANY_POLICY,
    ]
    .contains(&extension.oid)
}
