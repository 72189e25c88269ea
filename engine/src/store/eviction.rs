//! Notices when the kernel evicts pages of the data file, so that reads do not fault them back in.
//!
//! A fault reads the device's whole read-ahead window, up to megabytes, which evicts still more. A
//! `pread` reads one page, and reads ahead only for a scan. But asking the kernel whether a page is
//! in memory costs a system call. So a thread asks only now and then. Once it finds a page missing,
//! it asks before every read, until the misses end.

use std::cell::Cell;

use calamus_disk::ids::PageNumber;

/// Reads per question while no page is missing. A prime, so that the questions reach all levels of
/// a tree.
const SAMPLE_EVERY: u64 = 1021;
/// Reads that ask after each miss. Together they cost about as much as one fault.
const WARY_READS: u64 = 512;

thread_local! {
    /// This thread's mapped reads since its last miss.
    static SINCE_MISS: Cell<u64> = const { Cell::new(WARY_READS) };
    /// The last page that this thread has read with a system call.
    static LAST_READ: Cell<u32> = const { Cell::new(0) };
}

/// Notes a read with a system call, and returns whether it closely follows this thread's last one.
/// The kernel's own guess takes any page after cached ones for a scan.
pub(super) fn continues_scan(number: PageNumber) -> bool {
    const NEAR_PAGES: u32 = 8;
    let last = LAST_READ.replace(number.0);
    number.0.wrapping_sub(last) <= NEAR_PAGES
}

/// Whether to read a page through the map. Calls `is_resident` when it is time to ask.
#[inline]
pub(super) fn seems_resident(is_resident: impl FnOnce() -> bool) -> bool {
    let reads = SINCE_MISS.get() + 1;
    let is_time_to_ask = reads <= WARY_READS || reads.is_multiple_of(SAMPLE_EVERY);
    let missing = is_time_to_ask && !is_resident();
    SINCE_MISS.set(if missing { 0 } else { reads });
    !missing
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of `reads` reads ask, if the answer is always `resident`.
    fn questions(reads: u64, resident: bool) -> u64 {
        let mut asked = 0;
        for _ in 0..reads {
            seems_resident(|| {
                asked += 1;
                resident
            });
        }
        asked
    }

    #[test]
    fn only_a_step_forward_is_a_scan() {
        let found = [900, 901, 903, 902, 5_000].map(|page| continues_scan(PageNumber(page)));
        assert_eq!(found, [false, true, true, false, false]);
    }

    #[test]
    fn every_read_asks_only_while_pages_are_missing() {
        assert_eq!(questions(3 * SAMPLE_EVERY, true), 3);
        assert!((0..SAMPLE_EVERY).any(|_| !seems_resident(|| false)));
        assert_eq!(questions(5_000, false), 5_000);
        assert_eq!(questions(3 * SAMPLE_EVERY, true), WARY_READS + 3);
    }
}
