//! Ensures that a child of `calamus dev` or `calamus lock` never outlives its parent.
//!
//! The parent puts its process id in [`VARIABLE`]. On Linux, the child asks the kernel to kill it
//! when the parent dies. On other systems it polls twice a second. Killing is safe, because a node
//! must survive power loss at any time.

use rustix::process::{Pid, getppid};

use crate::process::output;

/// Holds the process id of the parent that this process must not outlive.
pub const VARIABLE: &str = "CALAMUS_PARENT";

/// Ties this process to the parent named in the environment, if any. Exits if that parent is
/// already dead.
pub fn tie() {
    let Some(parent) = named_parent() else {
        return;
    };
    // SIGKILL is the only signal that also terminates a suspended process.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    // The parent may have died before the request above.
    if getppid() != Some(parent) {
        output::complain(&format!(
            "calamus: the process {parent:?} that started this one is gone; exiting"
        ));
        output::finish();
        std::process::exit(1);
    }
    if !cfg!(target_os = "linux") {
        watch(parent);
    }
}

fn named_parent() -> Option<Pid> {
    let text = std::env::var(VARIABLE).ok()?;
    Pid::from_raw(text.parse().ok()?)
}

fn watch(parent: Pid) {
    std::thread::spawn(move || {
        while getppid() == Some(parent) {
            std::thread::sleep(std::time::Duration::from_millis(500));
        }
        std::process::exit(1);
    });
}
