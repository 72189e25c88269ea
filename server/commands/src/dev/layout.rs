//! Names, directories and addresses of the nodes, kept in `DIR/dev.json`.

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use calamus_disk::{Disk, RealDisk};
use calamus_engine::replica::Engine;
use calamus_engine::small_file;
use calamus_harness::ports::free_address;
use calamus_host::failure::Failure;
use calamus_host::startup::PID_FILE;
use serde::{Deserialize, Serialize};

use super::DevOptions;

/// The preferred port of a new cluster's first node.
pub const DEFAULT_FIRST_PORT: u16 = 7001;
/// How many blocks of consecutive ports are tried before falling back to any free ports.
const BLOCKS: usize = 10;
const BLOCK_STEP: usize = 100;
/// The ports of the replicas follow those of the largest cluster.
const REPLICA_PORT_OFFSET: usize = 10;
const FILE: &str = "dev.json";
/// The subdirectory with the certificates.
pub const CERTS: &str = "certs";
const DEFAULT_NODES: u8 = 3;

/// The cluster's directory and nodes.
#[derive(Clone, Debug)]
pub struct Layout {
    pub dir: PathBuf,
    /// Ordered by name.
    pub nodes: Vec<DevNode>,
    /// The replicas that this run starts.
    pub replicas: Vec<DevNode>,
    /// Whether the nodes serve etcd's API.
    pub has_etcd: bool,
}

/// One node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevNode {
    /// n1, n2, ... or, for a replica, r1, r2, ...
    pub name: String,
    /// HOST:PORT.
    pub address: String,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct SavedLayout {
    nodes: Vec<DevNode>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replicas: Vec<DevNode>,
}

impl Layout {
    /// The nodes, and then the replicas.
    pub fn all(&self) -> impl Iterator<Item = &DevNode> {
        self.nodes.iter().chain(&self.replicas)
    }

    pub fn is_replica(&self, name: &str) -> bool {
        self.replicas.iter().any(|replica| replica.name == name)
    }

    /// The directory of a node.
    pub fn node_dir(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The file that receives a node's output.
    pub fn log(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.log"))
    }

    /// The shell command that restarts a node.
    pub fn restart_command(&self, name: &str) -> String {
        let certs = self
            .certs()
            .map(|dir| format!(" --certs {}", shell_path(&dir.join(name))))
            .unwrap_or_default();
        let etcd = if self.has_etcd { " --etcd" } else { "" };
        format!(
            "{} serve --dir {}{certs}{etcd}",
            program(),
            shell_path(&self.node_dir(name))
        )
    }

    /// The directory with the certificates, if the cluster has TLS.
    pub fn certs(&self) -> Option<PathBuf> {
        Some(self.dir.join(CERTS)).filter(|dir| dir.exists())
    }

    /// Whether a node has a database, and so needs no flags for a first start.
    pub fn has_database(&self, name: &str) -> bool {
        Engine::exists(&RealDisk::new(), &self.node_dir(name)).unwrap_or(false)
    }

    /// The addresses of the members, as a value for `--endpoints`.
    pub fn endpoints(&self) -> String {
        self.nodes
            .iter()
            .map(|node| node.address.as_str())
            .collect::<Vec<_>>()
            .join(",")
    }
}

/// The shell word that runs this program from any directory. `cargo run` starts it by a relative
/// path.
pub fn program() -> String {
    let program = std::env::args()
        .next()
        .unwrap_or_else(|| "calamus".to_owned());
    if program.contains('/') {
        shell_path(Path::new(&program))
    } else {
        program
    }
}

/// Converts a path to an absolute one, quoted for a shell if necessary.
pub fn shell_path(path: &Path) -> String {
    let path = std::path::absolute(path)
        .as_deref()
        .unwrap_or(path)
        .display()
        .to_string();
    let plain = path
        .chars()
        .all(|char| char.is_alphanumeric() || "/._-@+,:%".contains(char));
    if plain {
        path
    } else {
        format!("'{}'", path.replace('\'', r"'\''"))
    }
}

/// The lock on the cluster's directory. Dropping it releases the lock.
pub type Lock = Box<dyn Send + Sync>;

/// Locks the directory and reads its layout. Assigns free ports to any new nodes and saves them.
/// Replicas beyond the wanted number stay in the file, for a later start.
pub fn load_or_plan(options: &DevOptions, replicas: Option<u8>) -> Result<(Layout, Lock), Failure> {
    let dir = &options.dir;
    let disk = RealDisk::new();
    let cannot = |error: &dyn std::fmt::Display| {
        Failure::new(
            format!("cannot use the directory {}", dir.display()),
            error,
            "give another one with --dir",
        )
    };
    if Engine::exists(&disk, dir).map_err(|error| cannot(&error))? {
        return Err(Failure::new(
            format!("{} is the directory of a single node", dir.display()),
            "`dev` needs a directory of its own, with a subdirectory for each node",
            format!(
                "give another --dir, or start that node with `calamus serve --dir {}`",
                dir.display()
            ),
        ));
    }
    disk.create_dir_all(dir).map_err(|error| cannot(&error))?;
    let Some(lock) = disk.lock(dir).map_err(|error| cannot(&error))? else {
        return Err(in_use(&disk, dir));
    };
    // The file only serves the message of `in_use`, so a full disk must not prevent the start.
    let pid = format!("{}\n", std::process::id());
    let _ = small_file::write(&disk, dir, PID_FILE, pid.as_bytes());

    let kept = match small_file::read(&disk, dir, FILE).map_err(|error| cannot(&error))? {
        None => SavedLayout::default(),
        Some(bytes) => {
            let kept: SavedLayout = serde_json::from_slice(&bytes)
                .map_err(|error| cannot(&format!("{FILE}: {error}")))?;
            check(&kept).map_err(|why| cannot(&format!("{FILE}: {why}")))?;
            kept
        }
    };
    let replicas = replicas.map_or(kept.replicas.len(), usize::from);
    let saved = SavedLayout {
        nodes: grow(kept.nodes.clone(), options)?,
        replicas: grow_replicas(kept.replicas.clone(), replicas, options.first_port)?,
    };
    if saved != kept {
        let bytes = serde_json::to_vec_pretty(&saved).expect("strings are always JSON");
        small_file::write(&disk, dir, FILE, &bytes).map_err(|error| cannot(&error))?;
    }
    let layout = Layout {
        dir: dir.clone(),
        nodes: saved.nodes,
        replicas: saved.replicas[..replicas].to_vec(),
        has_etcd: false,
    };
    Ok((layout, lock))
}

/// The failure for a directory that another `dev` has locked.
fn in_use(disk: &RealDisk, dir: &Path) -> Failure {
    let bytes = small_file::read(disk, dir, PID_FILE).ok().flatten();
    let pid = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
    let end = match pid {
        Some(pid) => format!(" with `kill {}`", pid.trim()),
        None => String::new(),
    };
    Failure::new(
        format!("{} is in use", dir.display()),
        "another `calamus dev` runs on it",
        format!("stop it{end}, or give another --dir"),
    )
}

/// Validates the file, which may have been edited. A node's name becomes a path.
fn check(saved: &SavedLayout) -> Result<(), String> {
    for node in saved.nodes.iter().chain(&saved.replicas) {
        calamus_host::names::node_name(&node.name)?;
        node.address.parse::<calamus_host::config::Endpoint>()?;
    }
    Ok(())
}

fn grow(mut nodes: Vec<DevNode>, options: &DevOptions) -> Result<Vec<DevNode>, Failure> {
    let had = nodes.len();
    let wanted = match options.nodes {
        Some(count) => usize::from(count),
        None if had == 0 => usize::from(DEFAULT_NODES),
        None => had,
    };
    if wanted < had {
        return Err(Failure::new(
            format!("{} has {had} nodes, not {wanted}", options.dir.display()),
            "a node remains a member even if it is not started",
            format!(
                "start all with --nodes {had} and use `calamus cluster remove NAME`, or give \
                 another --dir"
            ),
        ));
    }
    let addresses = free_addresses(options.first_port, had..wanted).map_err(no_ports)?;
    for (number, address) in (had + 1..).zip(addresses) {
        let name = format!("n{number}");
        nodes.push(DevNode { name, address });
    }
    Ok(nodes)
}

fn grow_replicas(
    mut replicas: Vec<DevNode>,
    wanted: usize,
    first_port: u16,
) -> Result<Vec<DevNode>, Failure> {
    let had = replicas.len();
    let offsets = REPLICA_PORT_OFFSET + had..REPLICA_PORT_OFFSET + wanted;
    let addresses = free_addresses(first_port, offsets).map_err(no_ports)?;
    for (number, address) in (had + 1..).zip(addresses) {
        let name = format!("r{number}");
        replicas.push(DevNode { name, address });
    }
    Ok(replicas)
}

fn no_ports(error: std::io::Error) -> Failure {
    Failure::new(
        "cannot find free ports on 127.0.0.1",
        error,
        "stop the programs that use them",
    )
}

/// Finds a free address for each of `nodes`. Node k prefers port `first + k`, then the same offset
/// in a later block.
fn free_addresses(first: u16, nodes: std::ops::Range<usize>) -> std::io::Result<Vec<String>> {
    let try_port = |port: usize| {
        let port = u16::try_from(port).ok()?;
        TcpListener::bind(("127.0.0.1", port)).ok()?;
        Some(format!("127.0.0.1:{port}"))
    };
    let blocks = if first == 0 { 0 } else { BLOCKS };
    for block in 0..blocks {
        let start = usize::from(first) + block * BLOCK_STEP;
        let addresses: Option<Vec<String>> =
            nodes.clone().map(|node| try_port(start + node)).collect();
        if let Some(addresses) = addresses {
            return Ok(addresses);
        }
    }
    nodes.map(|_| free_address()).collect()
}

/// Formats a path relative to the current directory, if it is inside that directory.
pub fn short(path: &Path) -> String {
    let here = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(&here)
        .unwrap_or(path)
        .display()
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(dir: &Path, nodes: Option<u8>) -> DevOptions {
        DevOptions {
            nodes,
            dir: dir.to_path_buf(),
            first_port: 0,
            log: String::new(),
            json: false,
        }
    }

    #[test]
    fn a_layout_is_kept_grows_and_never_shrinks() {
        let dir = tempfile::tempdir().unwrap();
        let (first, lock) = load_or_plan(&options(dir.path(), None), None).unwrap();
        assert_eq!(first.nodes.len(), 3);
        let second = load_or_plan(&options(dir.path(), None), None)
            .err()
            .unwrap()
            .to_string();
        assert!(second.contains("another `calamus dev`"), "{second}");
        drop(lock);
        let (grown, lock) = load_or_plan(&options(dir.path(), Some(5)), None).unwrap();
        assert_eq!(grown.nodes[..3], first.nodes[..]);
        assert_eq!(grown.nodes[4].name, "n5");
        drop(lock);
        let (again, lock) = load_or_plan(&options(dir.path(), None), None).unwrap();
        assert_eq!(again.nodes, grown.nodes);
        drop(lock);
        let fewer = load_or_plan(&options(dir.path(), Some(2)), None)
            .err()
            .unwrap()
            .to_string();
        assert!(fewer.contains("has 5 nodes"), "{fewer}");
    }

    #[test]
    fn replicas_that_are_left_out_keep_their_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let options = options(dir.path(), None);
        let replicas = |count| load_or_plan(&options, count).unwrap().0.replicas;
        assert_eq!(replicas(None), []);
        let three = replicas(Some(3));
        assert_eq!(three[2].name, "r3");
        assert_eq!(replicas(Some(1)), three[..1]);
        assert_eq!(replicas(None), three);
    }

    #[test]
    fn ports_that_are_taken_are_skipped() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let found = free_addresses(port, 0..2).unwrap();
        assert_eq!(found.len(), 2);
        assert!(!found.contains(&format!("127.0.0.1:{port}")));
    }
}
