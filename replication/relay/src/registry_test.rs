//! Which replicas the registry allows, and which records it takes for its own.

use calamus_engine::txn::format;

use crate::registry::{self, Records, TREE};
use crate::rig_test::Site;

#[test]
fn a_database_with_access_control_of_either_kind_feeds_only_chosen_replicas() {
    let policies: [(&[u8], bool); 4] = [
        (b"", false),
        (b"\x08\x01", true),
        (b"\x20\x01", true),
        (b"\x08\x01\x20\x01", true),
    ];
    let site = Site::new(1);
    site.put(TREE, "allowed/r1", b"");
    let is_fed = |name| registry::check_chosen(&site.engine, name).is_ok();
    for has_version in [false, true] {
        if has_version {
            site.write(format::NEWEST_MARKER);
        }
        for (policy, has_access_control) in policies {
            site.put("$auth", "policy", policy);
            assert!(is_fed("r1"));
            for name in ["r", "r10", "r2"] {
                let is_kept_out = has_version && has_access_control;
                assert_eq!(is_fed(name), !is_kept_out, "{name} under {policy:?}");
            }
        }
    }

    site.put("$auth", "policy", b"\x08");
    assert!(!is_fed("r2"), "the policy cannot be read");
}

#[test]
fn a_revocation_holds_for_its_name_alone_and_overrides_a_choice() {
    let site = Site::new(0);
    for key in ["allowed/r1", "allowed/r10", "revoked/r1", "revoked/r3"] {
        site.put(TREE, key, b"");
    }
    site.put(TREE, "switch", &[3, 0, 0, 0]);
    for (name, is_allowed) in [("r", true), ("r1", false), ("r10", true), ("r3", false)] {
        let checked = registry::check_allowed(&site.engine, name);
        assert_eq!(checked.is_ok(), is_allowed, "{name}");
    }
    assert_eq!(registry::revoked(&site.engine).unwrap(), ["r1", "r3"]);
    assert_eq!(registry::chosen(&site.engine).unwrap(), ["r10"]);
}

#[test]
fn a_restored_cluster_inherits_no_record() {
    let site = Site::new(0);
    let own = registry::new_standby(&site.engine, "s1", "s1:1", 1);
    let mut inherited = registry::new_standby(&site.engine, "s2", "s2:1", 2);
    inherited.cluster_id = format!("{:032x}", 9);
    site.list(&own);
    site.list(&inherited);
    assert_eq!(Records::read(&site.engine).unwrap().named().count(), 1);
    assert_eq!(registry::standbys(&site.engine).unwrap(), [own]);
}

#[test]
fn the_lineage_identifies_a_node_and_without_it_the_address_does() {
    const OWN: u64 = 0xA_0000_0001;
    let site = Site::new(0);
    let node = |name, address, id| registry::new_standby(&site.engine, name, address, id);
    let own = node("s1", "s1:1", OWN);
    let cases = [
        (node("s1", "s1:2", OWN + 1), true),
        (node("s1", "s1:1", 0xB_0000_0001), false),
        (node("s2", "s1:1", OWN), false),
        (node("s1", "s1:1", 0), true),
        (node("s1", "s1:2", 0), false),
        (node("s2", "s1:1", 0), false),
    ];
    for (other, is_same) in cases {
        assert_eq!(registry::is_same_node(&own, &other), is_same, "{other:?}");
        assert_eq!(registry::is_same_node(&other, &own), is_same, "{other:?}");
    }
}
