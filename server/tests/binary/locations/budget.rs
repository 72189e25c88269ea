//! A database with a quota cannot fill the location.

use calamus_host::backups::marker::MARKER;
use rand::RngExt;
use rand::distr::Alphanumeric;

use super::{call, json};
use crate::common::{BackupBed, content, stderr, wait_for};

#[test]
#[ignore = "long"]
fn backups_by_command_end_at_the_budget_of_their_database_only() {
    let bed = BackupBed::new("full_every = \"1h\"\nkeep_chains = 2\nquota_factor = 2\n");
    let node = bed.bootstrap("n1", &[]);
    call(&node, "database create small --max-mib 1");
    call(&node, "database create other --max-mib 1");
    for key in 0..6 {
        let letters = rand::rng().sample_iter(Alphanumeric).take(100_000);
        let value: String = letters.map(char::from).collect();
        call(&node, &format!("put t {key} {value} --database small"));
    }
    // Backups from before the marker do not count.
    wait_for("the location has its marker", || {
        bed.dir("backups").join(MARKER).exists().then_some(())
    });
    let back_up = |database| {
        bed.command(&format!(
            "backup full --target near --node {} --database {database} --json",
            node.address
        ))
    };

    let mut attempts = (0..30).map(|_| back_up("small"));
    let refused = attempts
        .find(|output| !output.status.success())
        .expect("one is refused");
    assert!(
        stderr(&refused).contains("its quota allows 2"),
        "{refused:?}"
    );
    let stored: usize = content(&bed.dir("backups/databases"))
        .iter()
        .map(|(_, bytes)| bytes.len())
        .sum();
    assert!(stored < 5 << 20, "{stored} bytes");
    assert_eq!(json(&back_up("other"))["backup"]["kind"], "full");
}
