//! Controls the clocks of a process, through files in a folder `home`.

use std::path::Path;
use std::process::Command;

use crate::common::{LIMIT, Node, client, text};

/// The environment of a process whose clocks obey this module.
pub fn environment(home: &Path) -> [(&'static str, String); 4] {
    let [library, shift, ahead, stop] =
        ["shift.so", "shift", "ahead", "stop"].map(|name| text(&home.join(name)).to_owned());
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/binary/shift_clock.c");
    let arguments = ["-shared", "-fPIC", "-o", &library, source];
    let compiled = Command::new("cc").args(arguments).status().unwrap();
    assert!(compiled.success());
    [
        ("LD_PRELOAD", library),
        ("CLOCK_SHIFT", shift),
        ("CLOCK_AHEAD", ahead),
        ("CLOCK_STOP", stop),
    ]
}

/// Lets the wall clock be wrong by `seconds`.
pub fn shift(home: &Path, seconds: i64) {
    let next = home.join("next-shift");
    std::os::unix::fs::symlink(seconds.to_string(), &next).unwrap();
    std::fs::rename(next, home.join("shift")).unwrap();
}

/// Sets the monotonic clock ahead of the real one, so that tokio's timers expire. `seconds` must not
/// decrease. A timed wait on a channel or condition variable of `std` then takes that much longer.
pub fn set_ahead(home: &Path, seconds: u64) {
    let next = home.join("next-ahead");
    std::os::unix::fs::symlink(seconds.to_string(), &next).unwrap();
    std::fs::rename(next, home.join("ahead")).unwrap();
}

/// Stops the timers of the process. Each reading of its clock still adds a microsecond.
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

/// A node may write on its own just after its clock has stopped, and the test's write must still end.
#[tokio::test]
async fn a_node_with_a_stopped_clock_commits_several_writes() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    let flags = ["--bootstrap", "--name", "n1", "--listen", "127.0.0.1:0"];
    let node = Node::spawn_with(&dir, &flags, &environment(temp.path())).when_ready();
    let client = client(&node.address).await;
    let writes = async {
        for key in ["a", "b", "c"] {
            client.tree("t").put(key, "value").await.unwrap();
        }
    };
    stop_during(temp.path(), writes).await;
}
