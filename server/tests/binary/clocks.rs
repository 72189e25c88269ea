//! Controls the clocks of a node, through files in a folder `home`.

use std::path::Path;
use std::process::Command;

use crate::common::{LIMIT, text};

/// The environment of a node whose clocks obey this module.
pub fn environment(home: &Path) -> [(&'static str, String); 3] {
    let [library, shift, stop] =
        ["shift.so", "shift", "stop"].map(|name| text(&home.join(name)).to_owned());
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/binary/shift_clock.c");
    let arguments = ["-shared", "-fPIC", "-o", &library, source];
    let compiled = Command::new("cc").args(arguments).status().unwrap();
    assert!(compiled.success());
    [
        ("LD_PRELOAD", library),
        ("CLOCK_SHIFT", shift),
        ("CLOCK_STOP", stop),
    ]
}

/// Lets no timer of the process expire from now on.
pub fn stop(home: &Path) {
    std::fs::write(home.join("stop"), "").unwrap();
}

/// Lets no timer of the node expire until `work` is done. Works once for each process.
pub async fn stop_during<T>(home: &Path, work: impl Future<Output = T>) -> T {
    stop(home);
    let done = tokio::time::timeout(LIMIT, work).await;
    std::fs::remove_file(home.join("stop")).unwrap();
    done.expect("the work waits for no timer")
}
