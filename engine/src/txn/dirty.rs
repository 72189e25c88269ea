//! One page that an open batch has changed.
//!
//! Many pages get a single put that keeps the size of its cell, and are not read again. If such a
//! page is in memory, the batch does not copy it: it keeps the new cell as a [`Patch`]. Any further
//! read or write makes the copy after all. The record is the same either way.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use crate::store::patch::{MAX_PATCH_BYTES, Patch};
use crate::store::versions::{Content, Image};
use crate::tree::btree::PageRef;
use crate::tree::page::Page;
use crate::tree::page::lines::Lines;
use crate::tree::raw;

/// A page that the batch changed.
#[derive(Clone)]
pub(super) struct Dirty {
    /// The batch's own copy. Without one, the content is `base` after `patch`.
    copy: OnceLock<Arc<Page>>,
    patch: Option<Patch>,
    /// The original page, unless that is in the map.
    base: Option<Arc<Page>>,
    /// Allocated in this batch: its record carries a full image.
    pub(super) fresh: bool,
    /// The page was in use before this batch, which freed it and allocated it again.
    pub(super) reallocated: bool,
    /// The lines that may differ from the original.
    pub(super) written: Lines,
    /// The undo epoch in which the page was last saved.
    pub(super) saved_in: u64,
    /// The undo epoch in which an insert last saved its parts of the page, or 0.
    pub(super) insert_saved_in: u64,
}

impl Dirty {
    /// A page that still equals `original`.
    pub(super) fn of(original: PageRef<'_>, epoch: u64) -> Self {
        let (copy, base) = match original {
            PageRef::Version(base) => (OnceLock::new(), Some(base)),
            PageRef::Mapped(page) => (raw::shared_copy(page).into(), None),
        };
        Self {
            copy,
            patch: None,
            base,
            fresh: false,
            reallocated: false,
            written: Lines::CHECKSUM,
            saved_in: epoch,
            insert_saved_in: 0,
        }
    }

    /// A page of zeros.
    pub(super) fn zeroed(epoch: u64) -> Self {
        Self {
            copy: Page::shared_zeroed().into(),
            patch: None,
            base: None,
            fresh: false,
            reallocated: false,
            written: Lines::ALL,
            saved_in: epoch,
            insert_saved_in: 0,
        }
    }

    /// Whether the undo log is in use, and has not saved the page in this epoch.
    #[inline]
    pub(super) fn is_unsaved_in(&self, undo_epoch: Option<u64>) -> bool {
        undo_epoch.is_some_and(|epoch| self.saved_in != epoch)
    }

    /// The original page, unless that is in the map.
    pub(super) fn base(&self) -> Option<&Page> {
        self.base.as_deref()
    }

    /// The original and the change, if the page has not been copied.
    #[inline]
    pub(super) fn as_patch(&self) -> Option<(&Page, &Patch)> {
        if self.copy.get().is_some() {
            return None;
        }
        self.base().zip(self.patch.as_ref())
    }

    /// Replaces the change that [`Self::as_patch`] has returned.
    pub(super) fn set_patch(&mut self, patch: Patch) {
        self.patch = Some(patch);
    }

    /// The whole content. This ends the life of a patch.
    #[inline]
    pub(super) fn page(&self) -> &Page {
        match (self.copy.get(), &self.base, &self.patch) {
            (Some(copy), ..) => copy,
            (None, Some(base), None) => base,
            _ => self.copied(),
        }
    }

    #[inline]
    fn copied(&self) -> &Arc<Page> {
        self.copy.get_or_init(|| {
            let base = self.base().expect("a page without a copy has an original");
            let mut copy = raw::shared_copy(base);
            if let Some(patch) = &self.patch {
                patch.apply_to(raw::unshared(&mut copy));
            }
            copy
        })
    }

    /// The batch's own copy. It is copied again if the undo log shares it.
    #[inline]
    fn copy_mut(&mut self) -> &mut Page {
        self.copied();
        raw::unshared(self.copy.get_mut().expect("just copied"))
    }

    /// Returns the whole page for writing.
    #[inline]
    pub(super) fn page_mut(&mut self) -> &mut Page {
        self.written = Lines::ALL;
        self.copy_mut()
    }

    /// Returns a part of the page for writing.
    pub(super) fn part_mut(&mut self, part: Range<usize>) -> &mut [u8] {
        self.written.insert(&part);
        let is_unchanged = self.copy.get().is_none() && self.patch.is_none();
        if is_unchanged && part.len() <= MAX_PATCH_BYTES {
            let patch = Patch::of(self.page(), &[part]);
            return self.patch.insert(patch).first_part_mut();
        }
        &mut self.copy_mut().bytes_mut()[part]
    }

    /// Like [`Self::part_mut`], for two disjoint parts. They never become a patch.
    #[inline]
    pub(super) fn parts_mut(&mut self, parts: [Range<usize>; 2]) -> [&mut [u8]; 2] {
        for part in &parts {
            self.written.insert(part);
        }
        let parts = self.copy_mut().bytes_mut().get_disjoint_mut(parts);
        parts.expect("the parts are disjoint")
    }

    /// Replaces the content with zeros. The old checksum stays.
    pub(super) fn clear(&mut self) {
        let checksum = self.page().checksum();
        self.copy = Page::shared_zeroed().into();
        self.page_mut().set_checksum(checksum);
    }

    pub(super) fn set_checksum(&mut self, checksum: u64) {
        self.copy_mut().set_checksum(checksum);
    }

    /// The version that a sealed page becomes.
    pub(super) fn into_content(self) -> Content {
        match (self.copy.into_inner(), self.base, self.patch) {
            (Some(copy), ..) => Image::Page(copy).into(),
            (None, Some(base), Some(patch)) => Content::patched(base, patch),
            _ => unreachable!("sealing writes a checksum"),
        }
    }
}
