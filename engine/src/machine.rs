//! How much memory this process can get. Each `root` is the directory that holds `proc` and `sys`.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The lower of the machine's memory and the cgroup's limit, as they were at the first use.
pub(crate) static MEMORY_BYTES: LazyLock<Option<u64>> = LazyLock::new(|| {
    let root = Path::new("/");
    let limits = [machine_bytes(root), cgroup_limit_bytes(root)];
    limits.into_iter().flatten().min()
});

/// The memory of the machine, if the kernel tells it.
#[must_use]
pub fn machine_bytes(root: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

/// The lowest limit of this process's cgroup and of its parents, in version 1 or 2. See cgroups(7).
#[must_use]
pub fn cgroup_limit_bytes(root: &Path) -> Option<u64> {
    let groups = std::fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let mounts = std::fs::read(root.join("proc/self/mountinfo")).ok()?;
    let mounts = String::from_utf8_lossy(&mounts);

    let mut limits = Vec::new();
    for mount in mounts.lines().filter_map(Mount::parse) {
        let Some(group) = groups.lines().find_map(|line| mount.own_group(line)) else {
            continue;
        };
        // A container may see only its own group, mounted as the top.
        let below_top = Path::new(group)
            .strip_prefix(&mount.top_group)
            .unwrap_or(Path::new(""));
        let top = root.join(mount.place.strip_prefix("/").unwrap_or(&mount.place));
        for level in below_top.ancestors() {
            limits.extend(limits_in(&top.join(level)));
        }
    }
    limits.into_iter().min()
}

/// The limits of one group. Version 2 writes `max` for none, and version 1 a huge number.
fn limits_in(directory: &Path) -> Vec<u64> {
    let read = |name: &str| std::fs::read_to_string(directory.join(name)).unwrap_or_default();
    let mut texts = Vec::from(["memory.max", "memory.high", "memory.limit_in_bytes"].map(read));
    // Version 1 also tells the limit of the parents that a container cannot see.
    let statistics = read("memory.stat");
    let inherited = statistics
        .lines()
        .find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    texts.extend(inherited.map(str::to_owned));
    texts
        .iter()
        .filter_map(|text| text.trim().parse().ok())
        .collect()
}

/// A mounted hierarchy of cgroups that may limit memory.
struct Mount {
    is_version_2: bool,
    /// The group that appears at `place`.
    top_group: PathBuf,
    place: PathBuf,
}

impl Mount {
    /// Reads a line of `mountinfo`. See proc(5).
    fn parse(line: &str) -> Option<Mount> {
        let (general, specific) = line.split_once(" - ")?;
        let is_version_2 = match specific.split(' ').collect::<Vec<_>>()[..] {
            ["cgroup2", ..] => true,
            ["cgroup", _, options] if options.split(',').any(|option| option == "memory") => false,
            _ => return None,
        };
        let unescape =
            |field: &str| PathBuf::from(field.replace(r"\040", " ").replace(r"\134", r"\"));
        let mut fields = general.split(' ').skip(3).map(unescape);
        Some(Mount {
            is_version_2,
            top_group: fields.next()?,
            place: fields.next()?,
        })
    }

    /// The group in a line of `/proc/self/cgroup`, if the line is about this hierarchy.
    fn own_group<'a>(&self, line: &'a str) -> Option<&'a str> {
        let (_, rest) = line.split_once(':')?;
        let (controllers, group) = rest.split_once(':')?;
        let wanted = if self.is_version_2 { "" } else { "memory" };
        if !controllers
            .split(',')
            .any(|controller| controller == wanted)
        {
            return None;
        }
        Some(group)
    }
}
