//! Shows a data file with the diffs that replay has collected for it, and leaves the file unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::PageNumber;
use calamus_disk::{DiskFile, FileInFront};

use crate::store::patch::Patch;
use crate::tree::page::PAGE_BYTES;

/// It must be read one page at a time, and not through a map.
pub(super) struct PatchedFile {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) patches: BTreeMap<PageNumber, Vec<Patch>>,
}

impl FileInFront for PatchedFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.file
    }

    fn read_at(&self, page: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        assert_eq!(page.len(), PAGE_BYTES, "a read of one page");
        let got = self.file.read_at(page, offset)?;
        let number = PageNumber((offset / PAGE_BYTES as u64) as u32);
        let Some(patches) = self.patches.get(&number) else {
            return Ok(got);
        };
        page[got..].fill(0);
        for (start, bytes) in patches.iter().flat_map(Patch::parts) {
            page[start..][..bytes.len()].copy_from_slice(bytes);
        }
        Ok(PAGE_BYTES)
    }

    fn read_past_cache(&self, page: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        FileInFront::read_at(self, page, offset)
    }
}
