//! Reads that do not wait for their data.

#![allow(unsafe_code)]

use std::fs::File;
use std::os::fd::AsRawFd;

/// Returns whether it has filled `buffer` from `offset`.
///
/// A short read means that the rest is not cached, or that the file ends. An error may mean that
/// the file system or a sandbox refuses `RWF_NOWAIT`. An ordinary read tells all these apart, so
/// this one does not.
pub(crate) fn read(file: &File, buffer: &mut [u8], offset: u64) -> bool {
    let Ok(offset) = libc::off_t::try_from(offset) else {
        return false;
    };
    let part = libc::iovec {
        iov_base: buffer.as_mut_ptr().cast(),
        iov_len: buffer.len(),
    };
    // Like all other reads, it passes through the C library, where a benchmark can intercept it.
    // SAFETY: the descriptor is open, and the one part describes `buffer`, which is borrowed
    // exclusively until the call returns.
    let got = unsafe {
        libc::preadv2(
            file.as_raw_fd(),
            &raw const part,
            1,
            offset,
            libc::RWF_NOWAIT,
        )
    };
    usize::try_from(got) == Ok(buffer.len())
}

/// Asks the kernel to read these bytes into its cache. See posix_fadvise(2).
pub(crate) fn start_read(file: &File, offset: u64, length: u64) {
    let (Ok(offset), Ok(length @ 1..)) =
        (libc::off_t::try_from(offset), libc::off_t::try_from(length))
    else {
        return;
    };
    // SAFETY: the descriptor is open, and the call takes no pointer.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), offset, length, libc::POSIX_FADV_WILLNEED) };
}

#[cfg(test)]
mod tests {
    use std::io::{IoSliceMut, Write};

    use rustix::io::{ReadWriteFlags, preadv2};

    #[test]
    fn only_a_whole_read_counts() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"abcdef").unwrap();
        let mut buffer = [0; 4];
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let is_supported = preadv2(&file, &mut parts, 0, ReadWriteFlags::NOWAIT).is_ok();

        assert_eq!(super::read(&file, &mut buffer, 2), is_supported);
        assert_eq!(&buffer == b"cdef", is_supported);
        for offset in [3, 6, u64::MAX] {
            assert!(!super::read(&file, &mut buffer, offset), "at {offset}");
        }
    }
}
