//! Turns transparent huge pages off for a node with little memory or with named databases, and for a
//! plain replica.
//!
//! The allocator asks for pages of 2 MiB, which makes a busy node faster. Their unused parts take
//! 60 MiB or more, and a small budget has no space for that. Each open database adds large queues
//! that it hardly touches, and huge pages would make all of them resident.

/// The smallest memory budget with which a node keeps huge pages, in MiB.
const LEAST_BUDGET_MIB: u32 = 1024;

/// Applies the node's memory budget to this process. Memory that is in use already keeps its pages.
pub fn fit_to(budget_mib: u32) {
    if budget_mib < LEAST_BUDGET_MIB {
        avoid();
    }
}

/// Gives this process no further huge pages.
pub fn avoid() {
    if let Err(error) = turn_off() {
        tracing::warn!(
            %error,
            "cannot turn huge pages off, so this node may exceed its memory budget"
        );
    }
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "libc has no safe form of prctl")]
fn turn_off() -> std::io::Result<()> {
    const ON: libc::c_ulong = 1;
    const UNUSED: libc::c_ulong = 0;
    // SAFETY: this operation takes only numbers, and touches no memory of the process.
    let result = unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, ON, UNUSED, UNUSED, UNUSED) };
    if result == 0 {
        Ok(())
    } else {
        Err(std::io::Error::last_os_error())
    }
}

#[cfg(not(target_os = "linux"))]
fn turn_off() -> std::io::Result<()> {
    Ok(())
}
