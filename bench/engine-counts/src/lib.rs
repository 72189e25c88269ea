//! Runs programs under Valgrind's callgrind, and reads its counts. Virtual machines often have no
//! hardware counters, and simulated ones give the same result in every run.

use std::path::Path;

use anyhow::{Context, Result};

/// The start of a command that runs a program under callgrind.
///
/// The C library copies large blocks with one repeated instruction, which callgrind would count
/// once for each byte. The variable makes it use its ordinary loop.
pub const CALLGRIND: [&str; 5] = [
    "env",
    "GLIBC_TUNABLES=glibc.cpu.x86_rep_movsb_threshold=0x10000000:\
     glibc.cpu.x86_rep_stosb_threshold=0x10000000",
    "valgrind",
    "--tool=callgrind",
    "--quiet",
];

/// The sum of the named events in a file that callgrind has dumped. Instructions are `Ir`.
///
/// # Errors
/// If the file cannot be read, or lacks one of the events.
pub fn sum_in_dump(file: &Path, wanted: &[&str]) -> Result<u64> {
    let failure = || format!("cannot read callgrind's counts from {}", file.display());
    let text = std::fs::read_to_string(file).with_context(failure)?;
    sum(&text, wanted).with_context(failure)
}

fn sum(dump: &str, wanted: &[&str]) -> Option<u64> {
    let field = |name| dump.lines().find_map(|line| line.strip_prefix(name));
    let events = field("events:")?;
    let totals = field("totals:")?;
    let mut sum = 0;
    for name in wanted {
        let index = events.split_whitespace().position(|event| event == *name)?;
        // Zeros at the end of a line are left out.
        let count = totals.split_whitespace().nth(index).unwrap_or("0");
        sum += count.parse::<u64>().ok()?;
    }
    Some(sum)
}

#[cfg(test)]
mod tests {
    #[test]
    fn events_are_found_by_name() {
        let dump = "events: Ir Dr DLmr DLmw\nfn=main\n0 5\ntotals: 900 80 7\n";
        assert_eq!(super::sum(dump, &["Ir"]), Some(900));
        assert_eq!(super::sum(dump, &["DLmr", "DLmw"]), Some(7));
        assert_eq!(super::sum(dump, &["Dw"]), None);
    }
}
