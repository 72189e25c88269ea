//! One case for each reason. `tests/go/chains` compares many more with Go.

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
