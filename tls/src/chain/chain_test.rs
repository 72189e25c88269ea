//! One case for each reason. `tests/go/chains` compares many more with Go.

use calamus_fuzz::Fuzz;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};

use super::*;

type Change<'a> = &'a dyn Fn(&mut CertificateParams);
const UNCHANGED: Change<'static> = &|_| {};

/// The holder's certificate, an intermediate one and the root.
fn chain(changes: [Change<'_>; 3]) -> Vec<CertificateDer<'static>> {
    let mut chain = Vec::new();
    let mut issuer = None;
    for (name, change) in ["holder", "middle", "root"].into_iter().zip(changes).rev() {
        let mut params = CertificateParams::new([format!("{name}.example.org")]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        if name != "holder" {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let signed = match &issuer {
            Some(issuer) => params.signed_by(&key, issuer),
            None => params.self_signed(&key),
        };
        chain.insert(0, signed.unwrap().der().clone());
        issuer = Some(Issuer::new(params, key));
    }
    chain
}

fn judge(chain: &[CertificateDer<'_>]) -> Result<(), Distrust> {
    let (root, presented) = chain.split_last().unwrap();
    let anchors = [Anchor::new(root).unwrap()];
    let now = SystemTime::now();
    check(&presented[0], &presented[1..], &anchors, Side::Client, now)
}

fn add_critical(params: &mut CertificateParams, last_arc: u64, content: &[u8]) {
    let id = [2, 5, 29, last_arc];
    let mut extension = CustomExtension::from_oid_content(&id, content.to_vec());
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
}

fn of_issuer(name: &str, fault: Fault) -> Result<(), Distrust> {
    Err(Distrust::OfIssuer(name.to_owned(), fault))
}

#[test]
fn each_issuer_must_be_allowed_to_issue() {
    assert_eq!(judge(&chain([UNCHANGED; 3])), Ok(()));

    let unmarked: Change<'_> = &|params| params.is_ca = IsCa::NoCa;
    let only_signs: Change<'_> = &|params| params.key_usages = vec![KeyUsagePurpose::CrlSign];
    for change in [unmarked, only_signs] {
        let found = judge(&chain([UNCHANGED, change, UNCHANGED]));
        assert_eq!(found, of_issuer("middle", Fault::NoAuthority));
    }
    let short: Change<'_> = &|params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let found = judge(&chain([UNCHANGED, UNCHANGED, short]));
    assert_eq!(found, of_issuer("root", Fault::PathTooLong));
}

#[test]
fn the_usage_any_counts_and_an_issuer_limits_the_usages() {
    let any: Change<'_> = &|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
    let server: Change<'_> =
        &|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    assert_eq!(judge(&chain([any, any, UNCHANGED])), Ok(()));
    let found = judge(&chain([any, server, UNCHANGED]));
    assert_eq!(found, of_issuer("middle", Fault::Usage));
}

#[test]
fn a_required_policy_must_hold_for_the_whole_path() {
    const POLICY_2_999_1: &[u8] = &[0x30, 7, 0x30, 5, 0x06, 3, 0x88, 0x37, 1];
    const REQUIRE_AT_ONCE: &[u8] = &[0x30, 3, 0x80, 1, 0];
    let claims: Change<'_> = &|params| add_critical(params, 32, POLICY_2_999_1);
    let requires: Change<'_> = &|params| {
        claims(params);
        add_critical(params, 36, REQUIRE_AT_ONCE);
    };
    assert_eq!(judge(&chain([claims, requires, UNCHANGED])), Ok(()));
    let found = judge(&chain([UNCHANGED, requires, UNCHANGED]));
    assert_eq!(found, Err(Distrust::NoPolicy));
}

#[test]
fn name_constraints_and_unknown_critical_extensions_hold() {
    let permits: Change<'_> = &|params| {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("holder.example.org".into())],
            excluded_subtrees: Vec::new(),
        });
    };
    assert_eq!(judge(&chain([UNCHANGED, permits, UNCHANGED])), Ok(()));
    let found = judge(&chain([UNCHANGED, UNCHANGED, permits]));
    assert_eq!(found, Err(Distrust::Name("middle.example.org".into())));

    let unknown: Change<'_> = &|params| add_critical(params, 99, &[0x05, 0]);
    let fault = Fault::CriticalExtension("2.5.29.99".into());
    let found = judge(&chain([unknown, UNCHANGED, UNCHANGED]));
    assert_eq!(found, Err(Distrust::Own(fault)));
}

#[test]
fn no_damaged_certificate_is_trusted() {
    let whole = chain([UNCHANGED; 3]);
    for link in [0, 1] {
        let (_, parsed) = x509_parser::parse_x509_certificate(&whole[link]).unwrap();
        let signed: &[u8] = parsed.tbs_certificate.as_ref();
        let start = whole[link].element_offset(&signed[0]).unwrap();
        for place in start..start + signed.len() {
            let mut bytes = whole[link].to_vec();
            bytes[place] ^= 0x81;
            let mut damaged = whole.clone();
            damaged[link] = bytes.into();
            assert!(judge(&damaged).is_err(), "byte {place} of link {link}");
        }
    }
}

#[test]
fn a_flood_of_issuers_is_refused() {
    let mut flooded = chain([UNCHANGED; 3]);
    let stranger = chain([UNCHANGED; 3]).swap_remove(1);
    flooded.splice(1..1, vec![stranger; MAX_SIGNATURES - 1]);
    assert_eq!(judge(&flooded), Err(Distrust::TooComplex));
}

#[test]
fn a_constraint_that_cannot_be_read_is_not_skipped() {
    use crate::der::{SEQUENCE, wrap};
    const DNS: u8 = 0x82;
    const IP: u8 = 0x87;
    let is_trusted_with = |excluded: &[u8]| {
        let permitted = wrap(SEQUENCE, &wrap(DNS, b"example.org"));
        let lists = [wrap(0xa0, &permitted), wrap(0xa1, excluded)].concat();
        let constrains: Change<'_> = &|params| add_critical(params, 30, &wrap(SEQUENCE, &lists));
        judge(&chain([UNCHANGED, constrains, UNCHANGED])).is_ok()
    };
    let subtree = |kind, base: &[u8]| wrap(SEQUENCE, &wrap(kind, base));

    assert!(is_trusted_with(&subtree(DNS, b"other.example.org")));
    assert!(is_trusted_with(&subtree(
        IP,
        &[10, 0, 0, 0, 255, 240, 0, 0]
    )));
    assert!(!is_trusted_with(&subtree(DNS, b"holder.example.org.")));
    assert!(!is_trusted_with(&subtree(
        IP,
        &[10, 0, 0, 0, 255, 0, 255, 0]
    )));
    assert!(!is_trusted_with(&wrap(SEQUENCE, &[])));
}

/// A chain with each kind of name, constraint and policy. It is the same in every run.
fn elaborate_chain() -> Vec<Vec<u8>> {
    const POLICY: &[u8] = &[0x30, 7, 0x30, 5, 0x06, 3, 0x88, 0x37, 1];
    const MAPPING: &[u8] = &[0x30, 12, 0x30, 10, 6, 3, 0x88, 0x37, 1, 6, 3, 0x88, 0x37, 1];
    const REQUIRE_AT_ONCE: &[u8] = &[0x30, 3, 0x80, 1, 0];
    /// PKCS #8 for Ed25519, whose signatures need no random numbers.
    const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    use crate::der::{SEQUENCE, wrap};
    let subtree = |kind, base: &[u8]| wrap(SEQUENCE, &wrap(kind, base));
    let permitted = [
        subtree(0x81, b"example.org"),
        subtree(0x82, b"example.org"),
        subtree(0x86, b".example.org"),
        subtree(0x87, &[10, 0, 0, 0, 255, 0, 0, 0]),
    ];
    let excluded = subtree(0x82, b"other.example.org");
    let constraints = [wrap(0xa0, &permitted.concat()), wrap(0xa1, &excluded)].concat();

    let mut chain = Vec::new();
    let mut issuer = None;
    for (number, name) in [(1, "root"), (2, "middle"), (3, "holder")] {
        let mut params =
            CertificateParams::new(["*.a.example.org", "10.0.0.1"].map(String::from)).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        add_critical(&mut params, 32, POLICY);
        if name == "holder" {
            params
                .distinguished_name
                .push(DnType::OrganizationalUnitName, "calamus-database:a");
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            params.subject_alt_names.extend([
                rcgen::SanType::Rfc822Name("ann@example.org".try_into().unwrap()),
                rcgen::SanType::URI("spiffe://u@a.example.org:1/p".try_into().unwrap()),
            ]);
        } else {
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            add_critical(&mut params, 30, &wrap(SEQUENCE, &constraints));
            add_critical(&mut params, 33, MAPPING);
            add_critical(&mut params, 36, REQUIRE_AT_ONCE);
        }
        let key = KeyPair::try_from([KEY_PREFIX, &[number; 32]].concat()).unwrap();
        let signed = match &issuer {
            Some(issuer) => params.signed_by(&key, issuer),
            None => params.self_signed(&key),
        };
        chain.insert(0, signed.unwrap().der().to_vec());
        issuer = Some(Issuer::new(params, key));
    }
    chain
}

/// Each part is a certificate that a caller presents. Only an issued one is trusted.
#[test]
fn fuzz_certificates() {
    let issued = elaborate_chain();
    let anchors = [Anchor::new(&issued[2][..].into()).unwrap()];
    let now = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1_800_000_000);
    let signed_part = |der: &[u8]| {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).unwrap();
        parsed.tbs_certificate.as_ref().to_vec()
    };
    let signed_parts: Vec<_> = issued.iter().map(|der| signed_part(der)).collect();
    let fuzz = Fuzz::new([calamus_fuzz::join(&issued[..2])]).words(["*.", "@", "://"]);
    fuzz.mutations(300).run(|input| {
        let parts = calamus_fuzz::split(input).into_iter();
        let presented: Vec<CertificateDer<'_>> = parts.map(Into::into).collect();
        let holder = Certificate::parse(&presented[0])?;
        assert!(holder.expiry().starts_with("expire"));
        crate::host_name::is_valid_for_host(&presented[0], "b.a.example.org");

        // A fuzzer cannot sign, so the checks of a whole path are also called by themselves.
        let links: Vec<_> = presented
            .iter()
            .filter_map(|der| Link::parse(der))
            .collect();
        let path: Vec<_> = links.iter().collect();
        let _ = names::check(&path, &mut { MAX_COMPARISONS });
        if !path.is_empty() {
            policies::are_met(&path);
        }

        let verdict = check(&presented[0], &presented[1..], &anchors, Side::Client, now);
        verdict.map_err(|why| why.explain(&holder)).ok()?;
        assert!(signed_parts.contains(&signed_part(&presented[0])));
        Some(())
    });
}
