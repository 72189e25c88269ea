//! The topology file keeps the last known members, so that a client finds its cluster after the
//! configured addresses are gone.
//!
//! The file is JSON, and is replaced atomically. Its members and leader are only hints. Its cluster
//! id is binding: a client that has the file never writes to another cluster.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use atomic_write_file::AtomicWriteFile;
#[cfg(unix)]
use atomic_write_file::unix::OpenOptionsExt;
use serde::{Deserialize, Serialize};

/// The version of the file format.
const FORMAT: u32 = 1;

/// The known members and leader of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    format: u32,
    /// Empty until a node has reported it.
    pub cluster_id: String,
    /// The members, sorted by name.
    pub nodes: Vec<KnownNode>,
    /// The address of the last known leader.
    pub leader: Option<String>,
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KnownNode {
    /// The node's name.
    pub name: String,
    /// HOST:PORT.
    pub address: String,
    /// Whether the node is a voter.
    pub voter: bool,
}

/// Why the file could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum TopologyError {
    /// An I/O operation failed.
    #[error("topology file {}: cannot {doing}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The operation.
        doing: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The file is damaged, or belongs to another cluster than the responding nodes.
    #[error("topology file {}: {what}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The problem and its remedy.
        what: String,
    },
}

impl Topology {
    /// Creates a topology in the current file format.
    pub fn new(cluster_id: String, nodes: Vec<KnownNode>, leader: Option<String>) -> Topology {
        Topology {
            format: FORMAT,
            cluster_id,
            nodes,
            leader,
        }
    }

    /// Reads the file, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// If it cannot be read, or does not hold a topology.
    pub fn load(path: &Path) -> Result<Option<Topology>, TopologyError> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => {
                return Err(TopologyError::Io {
                    path: path.to_owned(),
                    doing: "read it",
                    source,
                });
            }
        };
        let malformed = |what: String| TopologyError::Malformed {
            path: path.to_owned(),
            what: format!("{what}; remove the file, it is only a hint"),
        };
        let topology: Topology =
            serde_json::from_slice(&bytes).map_err(|e| malformed(e.to_string()))?;
        if topology.format != FORMAT {
            return Err(malformed(format!(
                "format {} is not known to this client",
                topology.format
            )));
        }
        Ok(Some(topology))
    }

    /// Replaces the file atomically: even after a crash, it has the old or the new content.
    ///
    /// # Errors
    /// If writing, syncing or renaming fails. The file then has its old or its new content.
    pub fn save(&self, path: &Path) -> Result<(), TopologyError> {
        let failed = |doing| {
            move |source| TopologyError::Io {
                path: path.to_owned(),
                doing,
                source,
            }
        };
        let text = serde_json::to_vec_pretty(self).expect("strings and booleans encode");

        let mut options = AtomicWriteFile::options();
        // The old file may be a symbolic link, whose mode would let every user write.
        #[cfg(unix)]
        options.preserve_mode(false).preserve_owner(false);
        let mut file = options
            .open(path)
            .map_err(failed("create a temporary file"))?;
        file.write_all(&text)
            .and_then(|()| file.sync_all())
            .map_err(failed("write a temporary file"))?;
        file.commit().map_err(failed("rename the temporary file"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topology_round_trips_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("topology.json");
        assert!(Topology::load(&path).unwrap().is_none());
        let node = KnownNode {
            name: "n1".into(),
            address: "127.0.0.1:7001".into(),
            voter: true,
        };
        for leader in [None, Some("127.0.0.1:7001".to_owned())] {
            let topology = Topology::new("c1".into(), vec![node.clone()], leader);
            topology.save(&path).unwrap();
            assert_eq!(Topology::load(&path).unwrap(), Some(topology));
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn clients_of_one_process_may_save_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("topology.json");
        let topology = Topology::new("c1".into(), vec![], None);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..20).for_each(|_| topology.save(&path).unwrap()));
            }
        });
        assert_eq!(Topology::load(&path).unwrap(), Some(topology));
    }

    #[test]
    fn a_damaged_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("topology.json");
        let good = serde_json::to_string(&Topology::new("c".into(), vec![], None)).unwrap();
        for bad in [
            "",
            "{",
            "[]",
            "\u{0}\u{1}",
            &good.replace("\"format\":1", "\"format\":9"),
        ] {
            fs::write(&path, bad).unwrap();
            let error = Topology::load(&path).unwrap_err();
            assert!(
                matches!(error, TopologyError::Malformed { .. }),
                "{bad:?}: {error}"
            );
            assert!(error.to_string().contains("topology.json"), "{error}");
        }
    }

    #[test]
    fn a_missing_folder_is_an_error_that_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let error = Topology::default()
            .save(&dir.path().join("no/such/t.json"))
            .unwrap_err();
        assert!(error.to_string().contains("no/such/t.json"), "{error}");
    }
}
