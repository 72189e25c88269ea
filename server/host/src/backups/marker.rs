//! The two objects at the top of a location that say who writes there.
//!
//! | object | content | written by |
//! | --- | --- | --- |
//! | `calamus-location` | a [`Marker`] | the cluster that owns the location |
//! | `calamus-refused` | a [`Refusal`] | a cluster that has found another's marker |
//!
//! Both are plain JSON, also among encrypted backups, and hold no data. Unknown fields are ignored,
//! and so are both objects by earlier releases. All functions block.

use std::collections::BTreeMap;

use calamus_engine::backup::StoreError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::location::BackupLocation;
use crate::failure::Failure;

pub const MARKER: &str = "calamus-location";
pub const REFUSAL: &str = "calamus-refused";

/// Enough for the names of 10,000 databases.
const MAX_BYTES: usize = 2 << 20;

/// The identity of a location. Its owner renews it, and commits each token before it writes it here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// The cluster id and the timeline of the owner's `default`.
    pub cluster_id: String,
    pub timeline: u64,
    /// The name by which the owner knows the location.
    pub target: String,
    /// It grows with each renewal.
    pub serial: u64,
    /// It is drawn for each renewal.
    pub token: String,
    /// The node that has renewed it, for messages.
    pub node: String,
    /// The id of each database that a rewind has made, by its name.
    #[serde(default)]
    pub rewound: BTreeMap<String, String>,
}

/// The notice of a second writer that has stopped. It writes it again for as long as it tries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub cluster_id: String,
    /// The name and the address of its node.
    pub node: String,
    pub address: String,
    /// It is drawn for each writing.
    pub token: String,
}

/// What is stored under one of the two names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stored<T> {
    Nothing,
    /// An empty or damaged object.
    Blank,
    Intact(T),
}

impl<T> Stored<T> {
    pub fn intact(self) -> Option<T> {
        match self {
            Stored::Intact(value) => Some(value),
            Stored::Nothing | Stored::Blank => None,
        }
    }
}

/// # Errors
/// If the location is unreadable.
pub fn read_marker(location: &BackupLocation) -> Result<Stored<Marker>, Failure> {
    read(location, MARKER)
}

/// # Errors
/// If the location is unreadable.
pub fn read_refusal(location: &BackupLocation) -> Result<Stored<Refusal>, Failure> {
    read(location, REFUSAL)
}

/// # Errors
/// If the location cannot be written.
pub fn write_marker(location: &BackupLocation, marker: &Marker) -> Result<(), Failure> {
    write(location, MARKER, marker)
}

/// # Errors
/// If the location cannot be written.
pub fn write_refusal(location: &BackupLocation, refusal: &Refusal) -> Result<(), Failure> {
    write(location, REFUSAL, refusal)
}

/// Removes one of the two objects.
///
/// # Errors
/// If the location cannot be written.
pub fn remove(location: &BackupLocation, name: &str) -> Result<(), Failure> {
    let removed = location.open_without_key()?.delete(name);
    removed.map_err(|error| unusable("write to", location, &error))
}

fn read<T: DeserializeOwned>(location: &BackupLocation, name: &str) -> Result<Stored<T>, Failure> {
    const USUAL_BYTES: usize = 16 << 10;
    let store = location.open_without_key()?;
    let mut read = store.read(name, 0, USUAL_BYTES);
    if read.as_ref().is_ok_and(|bytes| bytes.len() == USUAL_BYTES) {
        read = store.read(name, 0, MAX_BYTES);
    }
    match read {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes).map_or(Stored::Blank, Stored::Intact)),
        Err(StoreError::NotFound { .. }) => Ok(Stored::Nothing),
        Err(error) => Err(unusable("read", location, &error)),
    }
}

fn write(location: &BackupLocation, name: &str, value: &impl Serialize) -> Result<(), Failure> {
    let mut bytes = serde_json::to_vec_pretty(value).expect("strings and numbers are always JSON");
    bytes.push(b'\n');
    let written = location.open_without_key()?.put(name, &bytes);
    written.map_err(|error| unusable("write to", location, &error))
}

fn unusable(verb: &str, location: &BackupLocation, error: &StoreError) -> Failure {
    let what = format!("cannot {verb} the backup location {location}");
    Failure::new(what, error, "check the URL and the permissions")
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;

    use super::*;

    #[test]
    fn the_stored_forms_stay_readable_and_are_no_backups() {
        let dir = tempfile::tempdir().unwrap();
        let location: BackupLocation = dir.path().to_str().unwrap().parse().unwrap();
        let store = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        assert_eq!(read_marker(&location), Ok(Stored::Nothing));
        store("calamus-location", "");
        assert_eq!(read_marker(&location), Ok(Stored::Blank));

        store(
            "calamus-location",
            r#"{"cluster_id":"c","timeline":1,"target":"cold","serial":7,"token":"t","node":"n1",
                "rewound":{"red":"id"},"to_come":0}"#,
        );
        let marker = read_marker(&location).unwrap().intact().unwrap();
        assert_eq!((marker.serial, &*marker.rewound["red"]), (7, "id"));
        store(
            "calamus-refused",
            r#"{"cluster_id":"c","node":"n1","address":"host:1","token":"u"}"#,
        );
        let refusal = read_refusal(&location).unwrap().intact().unwrap();
        assert_eq!(refusal.address, "host:1");
    }

    #[test]
    fn fuzz_backup_marker() {
        let dir = tempfile::tempdir().unwrap();
        let location: BackupLocation = dir.path().to_str().unwrap().parse().unwrap();
        let store = |bytes: &[u8]| std::fs::write(dir.path().join(MARKER), bytes).unwrap();
        let sample = Marker {
            rewound: [("red".to_owned(), "id".to_owned())].into(),
            ..Marker::default()
        };
        let fuzz = Fuzz::new([serde_json::to_vec(&sample).unwrap()]);
        fuzz.mutations(300).run(|bytes| {
            store(bytes);
            let marker = read_marker(&location)
                .expect("damage is no error")
                .intact()?;
            store(&serde_json::to_vec(&marker).unwrap());
            assert_eq!(read_marker(&location), Ok(Stored::Intact(marker)));
            Some(())
        });
    }
}
