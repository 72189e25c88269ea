//! The methods of earlier releases, on types that `calamus-server` exports.

use std::collections::BTreeMap;

use super::error::RunError;
use super::location::BackupLocation;
use super::settings::{BackupSettings, UpkeepSettings};
use super::targets::Targets;

impl Targets {
    #[deprecated(note = "use `with_upkeep`")]
    pub fn with_care(settings: &BackupSettings, upkeep: &BTreeMap<String, UpkeepSettings>) -> Self {
        Self::with_upkeep(settings, upkeep)
    }

    #[deprecated(note = "use `location`")]
    pub fn place(&self, name: &str) -> Result<&BackupLocation, RunError> {
        self.location(name)
    }
}

impl BackupLocation {
    #[deprecated(note = "use `is_same_location`")]
    pub fn is_same_place(&self, other: &BackupLocation) -> bool {
        self.is_same_location(other)
    }
}
