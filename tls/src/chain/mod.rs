//! Whether a chain of certificates leads to a trusted one.
//!
//! The certificates of an etcd cluster must work unchanged, so the rules are those of Go's package
//! `crypto/x509`. webpki has the stricter rules of the web: it refuses X.509 version 1, the usage
//! `any`, policy constraints, and name constraints on URIs. It is used here only for signatures.
//! `tests/go/chains` compares a node with Go on random chains.
//!
//! A *path* leads from the holder's certificate, through any that came with it, to a trusted one. A
//! chain is trusted if one of its paths passes all these checks:
//!
//! | certificates | check | file |
//! | --- | --- | --- |
//! | each | its dates hold, and it has no unknown critical extension | `link` |
//! | each | its extended usages, if it lists any, allow this side of a connection | `link` |
//! | each issuer | it is an authority, and has signed the certificate below it | `link` |
//! | each issuer | it allows that many intermediate certificates | `link` |
//! | each issuer | its name constraints allow the names of all certificates below it | `names` |
//! | the path | it has a policy, if an issuer requires one | `policies` |
//!
//! A holder's certificate that is itself in the trusted file is a whole path.
//!
//! The caller is not trusted yet, so the work is limited. Only a complete path is checked for names
//! and policies.

#[cfg(all(test, feature = "pki"))]
mod chain_test;
mod link;
mod names;
mod policies;

use std::time::SystemTime;

use rustls::DistinguishedName;
use rustls::pki_types::CertificateDer;

use self::link::Link;
use crate::certificate::{Certificate, date};

/// The signatures that are verified for one chain, as in Go.
const MAX_SIGNATURES: usize = 100;
/// The comparisons of a name with a constraint, for all paths together.
const MAX_COMPARISONS: usize = 250_000;

/// The end of a connection at which a certificate is presented.
#[derive(Clone, Copy)]
pub(crate) enum Side {
    Client,
    Server,
}

/// A trusted certificate.
#[derive(Debug)]
pub(crate) struct Anchor {
    der: CertificateDer<'static>,
    subject: Vec<u8>,
    pub public_key: Vec<u8>,
    /// Otherwise it is trusted only for itself.
    pub may_issue: bool,
}

impl Anchor {
    /// Returns `None` if the certificate is malformed.
    pub fn new(der: &CertificateDer<'_>) -> Option<Anchor> {
        let link = Link::parse(der)?;
        Some(Anchor {
            der: der.clone().into_owned(),
            subject: link.subject().to_vec(),
            public_key: link.public_key().to_vec(),
            may_issue: link.may_issue(),
        })
    }

    pub fn name(&self) -> DistinguishedName {
        self.subject.clone().into()
    }
}

/// Why a chain is not trusted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Distrust {
    UnknownIssuer,
    TooComplex,
    NoPolicy,
    /// A name constraint does not allow this name.
    Name(String),
    /// The holder's own certificate has a fault.
    Own(Fault),
    /// The issuer with this common name has one.
    OfIssuer(String, Fault),
}

/// What is wrong with one certificate.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Malformed,
    Expired(SystemTime),
    NotValidBefore(SystemTime),
    /// The extension with this object id.
    CriticalExtension(String),
    Usage,
    UnsupportedSignature,
    NoAuthority,
    PathTooLong,
}

impl Distrust {
    /// Completes the sentence "the certificate of its holder ...".
    pub fn explain(&self, holder: &Certificate) -> String {
        match self {
            Distrust::UnknownIssuer => format!(
                "is signed by {:?}, which is not a trusted authority",
                holder.issuer
            ),
            Distrust::TooComplex => {
                "comes with too many intermediate certificates or name constraints".to_owned()
            }
            Distrust::NoPolicy => {
                "lacks a certificate policy that its authorities require and allow".to_owned()
            }
            Distrust::Name(name) => {
                format!("depends on the name {name:?}, which a name constraint does not allow")
            }
            Distrust::Own(fault) => fault.explain(),
            Distrust::OfIssuer(name, fault) => {
                format!("depends on that of {name:?}, which {}", fault.explain())
            }
        }
    }
}

impl Fault {
    fn explain(&self) -> String {
        match self {
            Fault::Malformed => "is malformed".to_owned(),
            Fault::Expired(at) => format!("expired on {}", date(*at)),
            Fault::NotValidBefore(at) => {
                format!("is not valid before {}, or a clock is wrong", date(*at))
            }
            Fault::CriticalExtension(id) => {
                format!("has the critical extension {id}, which is not supported")
            }
            Fault::Usage => {
                "lacks an extended key usage: a user needs clientAuth, and a node also serverAuth"
                    .to_owned()
            }
            Fault::UnsupportedSignature => {
                "is signed with an algorithm that is not supported, such as SHA-1".to_owned()
            }
            Fault::NoAuthority => {
                "may not sign certificates: an authority needs CA:TRUE and the usage keyCertSign"
                    .to_owned()
            }
            Fault::PathTooLong => "allows fewer intermediate certificates".to_owned(),
        }
    }
}

/// Checks a holder's certificate and the ones that came with it, at the time `at`.
pub(crate) fn check(
    own: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    anchors: &[Anchor],
    side: Side,
    at: SystemTime,
) -> Result<(), Distrust> {
    let holder = Link::parse(own).ok_or(Distrust::Own(Fault::Malformed))?;
    holder.check_alone(side, at).map_err(Distrust::Own)?;
    if anchors.iter().any(|anchor| anchor.der[..] == own[..]) {
        return Ok(());
    }
    if intermediates.len() > MAX_SIGNATURES {
        return Err(Distrust::TooComplex);
    }

    let intermediates: Vec<Link<'_>> = intermediates
        .iter()
        .filter_map(|der| Link::parse(der))
        .collect();
    let mut search = Search {
        anchors,
        intermediates: &intermediates,
        side,
        at,
        signatures_left: MAX_SIGNATURES,
        comparisons_left: MAX_COMPARISONS,
    };
    search.complete(&[&holder])
}

/// A depth-first search for a path that passes.
struct Search<'a> {
    anchors: &'a [Anchor],
    intermediates: &'a [Link<'a>],
    side: Side,
    at: SystemTime,
    signatures_left: usize,
    comparisons_left: usize,
}

impl Search<'_> {
    /// Tries each issuer of the last certificate of `path`. It returns the first specific reason.
    fn complete(&mut self, path: &[&Link<'_>]) -> Result<(), Distrust> {
        let issuer_name = path[path.len() - 1].issuer();
        let anchors: Vec<Link<'_>> = self
            .anchors
            .iter()
            .filter(|anchor| anchor.subject == issuer_name)
            .filter_map(|anchor| Link::parse(&anchor.der))
            .collect();
        let intermediates = self
            .intermediates
            .iter()
            .filter(|link| link.subject() == issuer_name);
        let trusted = anchors.iter().map(|link| (link, true));
        let candidates = trusted.chain(intermediates.map(|link| (link, false)));

        let mut reason = Distrust::UnknownIssuer;
        for (issuer, is_trusted) in candidates {
            match self.try_issuer(path, issuer, is_trusted) {
                Ok(()) => return Ok(()),
                Err(Distrust::TooComplex) => return Err(Distrust::TooComplex),
                Err(why) if reason == Distrust::UnknownIssuer => reason = why,
                Err(_) => {}
            }
        }
        Err(reason)
    }

    fn try_issuer(
        &mut self,
        path: &[&Link<'_>],
        issuer: &Link<'_>,
        is_trusted: bool,
    ) -> Result<(), Distrust> {
        if path.iter().any(|link| link.has_identity_of(issuer)) {
            return Err(Distrust::UnknownIssuer);
        }
        if self.signatures_left == 0 {
            return Err(Distrust::TooComplex);
        }
        self.signatures_left -= 1;

        let issued = path[path.len() - 1];
        match issued.is_signed_by(issuer) {
            Ok(true) => {}
            Ok(false) => return Err(Distrust::UnknownIssuer),
            Err(fault) if path.len() == 1 => return Err(Distrust::Own(fault)),
            Err(fault) => return Err(Distrust::OfIssuer(issued.common_name(), fault)),
        }
        let of_issuer = |fault| Distrust::OfIssuer(issuer.common_name(), fault);
        issuer.check_alone(self.side, self.at).map_err(of_issuer)?;
        let intermediates_below = path.len() - 1;
        issuer
            .check_as_issuer(is_trusted, intermediates_below)
            .map_err(of_issuer)?;

        let longer = [path, &[issuer]].concat();
        if !is_trusted {
            return self.complete(&longer);
        }
        names::check(&longer, &mut self.comparisons_left)?;
        if !policies::are_met(path) {
            return Err(Distrust::NoPolicy);
        }
        Ok(())
    }
}
