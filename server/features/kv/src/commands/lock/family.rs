//! The descendants of this process, as Linux lists them in `/proc`.

use std::collections::HashMap;
use std::path::Path;

use rustix::process::{Pid, Signal, getpid, kill_process};

/// A descendant. It may have ended and not be reaped yet.
#[derive(Clone, Copy)]
pub(super) struct Descendant {
    pub id: Pid,
    /// Its process group.
    pub group: i32,
}

impl Descendant {
    /// This fails only if the process has ended, or has become another user's.
    pub fn signal(self, signal: Signal) {
        let _ = kill_process(self.id, signal);
    }
}

/// Makes this process the parent of all its descendants that lose theirs.
pub(super) fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// All descendants, parents first, without the processes `except` and theirs. `None` if this system
/// does not list them.
///
/// A process that starts meanwhile may be missed. A caller that must end all of them repeats the
/// call.
pub(super) fn descendants(except: &[Pid]) -> Option<Vec<Descendant>> {
    let own = getpid().as_raw_pid();
    // A `/proc` of another namespace has other ids.
    if std::fs::read_link("/proc/self").ok()? != Path::new(&own.to_string()) {
        return None;
    }
    let mut children: HashMap<i32, Vec<Descendant>> = HashMap::new();
    for entry in std::fs::read_dir("/proc").ok()?.flatten() {
        let id = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
            .and_then(Pid::from_raw);
        let Some(id) = id.filter(|id| !except.contains(id)) else {
            continue;
        };
        let Ok(stat) = std::fs::read(entry.path().join("stat")) else {
            continue;
        };
        if let Some((parent, group)) = parent_and_group(&stat) {
            children
                .entry(parent)
                .or_default()
                .push(Descendant { id, group });
        }
    }
    let mut found = children.remove(&own).unwrap_or_default();
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        found.extend(children.remove(&parent.id.as_raw_pid()).unwrap_or_default());
        next += 1;
    }
    Some(found)
}

pub(super) fn ids(processes: &[Descendant]) -> Vec<i32> {
    processes
        .iter()
        .map(|process| process.id.as_raw_pid())
        .collect()
}

/// Reads `ID (NAME) STATE PARENT GROUP ...`. The name may hold any bytes.
fn parent_and_group(stat: &[u8]) -> Option<(i32, i32)> {
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;
    let mut fields = str::from_utf8(&stat[name_end + 1..])
        .ok()?
        .split_whitespace()
        .skip(1);
    let parent = fields.next()?.parse().ok()?;
    let group = fields.next()?.parse().ok()?;
    Some((parent, group))
}

#[test]
fn no_name_hides_a_process() {
    assert_eq!(
        parent_and_group(b"7 (a) S 1 2 (\xff) R 41 42 43 0"),
        Some((41, 42))
    );
}
