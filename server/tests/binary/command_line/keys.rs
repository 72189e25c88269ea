//! Guarded puts, lifetimes, leases, `drop` and `status`.

use serde_json::{Value, json};

use super::{Bed, checked, feed};
use crate::clocks;
use crate::common::{Process, wait_for};
use crate::leases::RENEWAL_STEP;

fn wait_until_gone(bed: &Bed, key: &str) {
    let is_gone = || bed.json(&format!("get t {key}"))["found"] == false;
    wait_for("the end of a key", || is_gone().then_some(()));
}

#[test]
fn a_put_whose_guard_fails_writes_nothing() {
    let bed = Bed::new();
    bed.works("put t k first --if-missing");
    assert!(
        bed.exits(4, "put t k second --if-missing")
            .contains("exists")
    );
    let entry = bed.json("get t k");
    assert_eq!(entry["value"], "first");
    let guard = format!("--if-version {}", entry["version"]);
    bed.works(&format!("put t k third {guard}"));
    bed.exits(4, &format!("put t k fourth {guard}"));
    assert_eq!(
        bed.json(&format!("put t k fifth {guard}"))["guards_held"],
        false
    );
    assert_eq!(bed.works("get t k"), "third");
    bed.exits(2, "put t k v --if-missing --if-version 1");
}

#[test]
fn keys_get_lifetimes_from_put_incr_and_txn() {
    let bed = Bed::new();
    bed.works("put t a v --ttl 1h --if-missing");
    bed.works("incr t b --ttl 3600");
    assert_eq!(bed.works("incr t b --ttl 9h"), "2\n");
    let txn = json!({"operations": [
        {"put": {"tree": "t", "key": "c", "value": "v", "ttl_ms": 3_600_000}},
        {"add": {"tree": "t", "key": "d", "amount": 1, "ttl_ms": 3_600_000}},
    ]});
    checked(0, &feed(bed.command("txn"), txn.to_string()));
    for key in ["a", "b", "c", "d"] {
        let answer = bed.json(&format!("ttl t {key}"));
        let millis = answer["remaining_ms"].as_u64().unwrap();
        assert!(millis.abs_diff(3_600_000) < 300_000, "{answer}");
    }

    bed.works("put t a v");
    assert_eq!(bed.works("ttl t a"), "none\n");
    assert_eq!(bed.json("ttl t a").get("remaining_ms"), Some(&Value::Null));
    bed.works("put t a v --ttl 1ms");
    wait_until_gone(&bed, "a");
    bed.exits(4, "ttl t a");

    for wrong in ["0", "-1", "nan", "1e99", "soon", "1us", "1s --lease 1"] {
        bed.exits(2, &format!("put t a v --ttl={wrong}"));
    }
    bed.exits(1, "put t a v --ttl 11years");
    let delete = json!({"operations": [{"delete": {"tree": "t", "key": "c", "ttl_ms": 1}}]});
    checked(2, &feed(bed.command("txn"), delete.to_string()));
}

#[test]
fn a_lease_is_shown_listed_and_revoked() {
    let bed = Bed::new();
    let granted = bed.works("lease grant 1h");
    let id = granted.trim();
    bed.works(&format!("put t k\x1b v --lease {id}"));
    let shown = bed.works(&format!("lease show {id}"));
    assert!(shown.ends_with(" left of 1h\nt\tk\\x1b\n"), "{shown}");
    assert!(bed.works("lease list").contains(id));
    let listed = json!({"lease_id": id, "ttl_ms": 3_600_000, "owner": null});
    assert_eq!(bed.json("lease list"), listed);
    bed.works(&format!("lease keep {id} --once"));

    bed.works(&format!("lease revoke {id}"));
    assert_eq!(bed.works("count t"), "0\n");
    for command in ["show", "keep", "revoke"] {
        bed.exits(4, &format!("lease {command} {id}"));
    }
    bed.exits(1, &format!("put t k v --lease {id}"));
}

#[test]
#[ignore = "long"]
fn a_kept_lease_outlives_a_younger_one() {
    let bed = Bed::new();
    let home = bed.temp.path();
    let kept = bed.works("lease grant 1h").trim().to_owned();
    let mut command = bed.command(&format!("lease keep {kept}"));
    command.envs(clocks::environment(home));
    let mut keeper = Process::spawn(command, &home.join("keep.log"));
    keeper.line("a renewal", |line| (line == "renewed for 1h").then_some(()));
    bed.works(&format!("put t kept v --lease {kept}"));
    let younger = bed.works("lease grant 1s");

    bed.node
        .expect_renewal(&kept, || clocks::set_ahead(home, RENEWAL_STEP));
    wait_for("the end of a lease", || {
        let shown = bed.run(&format!("lease show {}", younger.trim()));
        (shown.status.code() == Some(4)).then_some(())
    });
    bed.works("get t kept");
    bed.works(&format!("lease revoke {kept}"));
    clocks::set_ahead(home, 2 * RENEWAL_STEP);
    assert_eq!(keeper.wait().code(), Some(4));
}

#[test]
#[ignore = "long"]
fn drop_needs_consent_and_takes_a_large_tree_in_parts() {
    let bed = Bed::new();
    let txn_id = |line: &str| bed.json(line)["txn_id"].as_u64().unwrap();
    let before = txn_id("values add small k v");
    checked(2, &feed(bed.command("drop small"), "y\n"));
    assert_eq!(txn_id("drop small --yes"), before + 1);
    bed.exits(4, "drop small --yes");
    assert_eq!(bed.json("drop small --yes")["dropped"], false);

    let mut value = vec![0_u8; 7 << 20];
    rand::fill(&mut value[..]);
    for key in 0..5 {
        checked(0, &feed(bed.command(&format!("put large {key} -")), &value));
    }
    let before = txn_id("put other k v");
    assert!(txn_id("drop large --yes") > before + 1);
    assert_eq!(bed.json("trees")["tree"], "other");
}

#[test]
fn status_is_that_of_the_cluster() {
    let bed = Bed::new();
    assert_eq!(bed.json("status")["nodes"][0]["name"], "n1");
    assert!(bed.works("status --wide").contains("leader"));
    assert!(bed.exits(2, "status --user ann").contains("only over TLS"));
}
