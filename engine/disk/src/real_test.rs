use super::*;

/// Uses the errors that file systems without holes return.
#[test]
fn punch_falls_back_to_writing_zeros() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("file");
    for error in [Errno::OPNOTSUPP, Errno::NOSYS, Errno::INVAL, Errno::PERM] {
        let bytes: Vec<u8> = (0..9 << 20).map(|at| (at % 251) as u8 + 1).collect();
        std::fs::write(&path, &bytes).expect("written");
        let file = RealDisk::open_file(&path, OpenMode::Write).expect("open");
        file.write_unless_punched(8192, 5 << 20, Err(error))
            .expect("zeros instead");
        file.write_unless_punched((9 << 20) - 100, 1 << 20, Err(error))
            .expect("zeros instead");
        let mut expected = bytes;
        expected[8192..8192 + (5 << 20)].fill(0);
        expected[(9 << 20) - 100..].fill(0);
        assert!(
            std::fs::read(&path).expect("readable") == expected,
            "{error}: wrong content or length"
        );
    }
    let file = RealDisk::open_file(&path, OpenMode::Write).expect("open");
    file.write_unless_punched(0, 100, Err(Errno::IO))
        .expect_err("EIO has no fallback");
}

#[test]
fn zeros_cover_exactly_their_range_whatever_was_written_before() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("file");
    let ones = vec![1; 3 * CALL_BYTES];
    for (offset, length) in [
        (0, BLOCK),
        (BLOCK, 2 * CALL_BYTES),
        (BLOCK, CALL_BYTES + 100),
        (100, CALL_BYTES),
    ] {
        std::fs::write(&path, []).expect("created");
        let file = RealDisk::open_file(&path, OpenMode::WriteBlocks).expect("open");
        file.write_at(&[IoSlice::new(&ones)], 0).expect("written");
        file.write_zeros(offset as u64, length as u64)
            .expect("zeroed");
        let mut expected = ones.clone();
        expected[offset..offset + length].fill(0);
        assert!(
            std::fs::read(&path).expect("readable") == expected,
            "{length} zeros at {offset}"
        );
    }
}

#[test]
fn a_map_leaves_half_of_the_addresses_when_they_are_limited() {
    let mapped = |limit: u64, kind: io::ErrorKind| {
        map_within_limits(1 << 40, |length| {
            if length <= limit {
                Ok(length)
            } else {
                Err(kind.into())
            }
        })
    };
    assert_eq!(
        mapped(1 << 40, io::ErrorKind::OutOfMemory).expect("a map"),
        Some(1 << 40)
    );
    assert_eq!(
        mapped(500_000_000 << 10, io::ErrorKind::OutOfMemory).expect("a map"),
        Some(1 << 37)
    );
    assert_eq!(
        mapped(3 << 30, io::ErrorKind::OutOfMemory).expect("a map"),
        Some(1 << 30)
    );
    assert_eq!(
        mapped(1 << 30, io::ErrorKind::OutOfMemory).expect("no failure"),
        None
    );
    mapped(0, io::ErrorKind::PermissionDenied).expect_err("not an address space limit");
    let none = map_within_limits(1 << 40, |_| Err::<(), _>(Errno::NODEV.into()));
    assert_eq!(none.expect("no failure"), None);

    let under_valgrind = map_within_limits(1 << 40, |length| {
        if length > 32 << 30 {
            return Err(Errno::INVAL.into());
        }
        Ok(length)
    });
    assert_eq!(under_valgrind.expect("a map"), Some(16 << 30));
}

/// Transfers 1, 2, 3... bytes per call. Every third call is interrupted.
fn pieces() -> impl FnMut(usize) -> Result<usize, Error> {
    let mut call = 0;
    move |most| {
        call += 1;
        if call % 3 == 0 {
            Err(ErrorKind::Interrupted.into())
        } else {
            Ok(most.min(call))
        }
    }
}

#[test]
fn short_and_interrupted_calls_are_continued() {
    let file: Vec<u8> = (0..100).collect();
    let mut piece = pieces();
    let mut buffer = [0; 60];
    let got = read_fully(&mut buffer, 10, |buffer, at| {
        let at = at as usize;
        let taken = piece(buffer.len().min(file.len() - at))?;
        buffer[..taken].copy_from_slice(&file[at..at + taken]);
        Ok(taken)
    });
    assert_eq!((got.expect("no error"), &buffer[..]), (60, &file[10..70]));

    let mut piece = pieces();
    let mut written = Vec::new();
    let parts = [
        IoSlice::new(&[]),
        IoSlice::new(&file[..33]),
        IoSlice::new(&[]),
        IoSlice::new(&file[33..]),
    ];
    let done = write_fully(&parts, 5, |parts, at| {
        assert_eq!(at, 5 + written.len() as u64);
        let taken = piece(parts[0].len())?;
        written.extend_from_slice(&parts[0][..taken]);
        Ok(taken)
    });
    assert!(done.is_ok() && written == file);
}

#[test]
fn an_error_has_its_offset_and_is_not_retried() {
    let mut calls = 0;
    let failed = read_fully(&mut [0; 10], 100, |_, _| {
        calls += 1;
        if calls == 1 {
            Ok(4)
        } else {
            Err(ErrorKind::Other.into())
        }
    });
    assert_eq!((failed.expect_err("it failed").0, calls), (104, 2));
    let (at, error) =
        write_fully(&[IoSlice::new(&[1; 10])], 7, |_, _| Ok(0)).expect_err("nothing was taken");
    assert_eq!((at, error.kind()), (7, ErrorKind::WriteZero));
    assert_eq!(
        read_fully(&mut [0; 10], 0, |_, _| Ok(0)).expect("the end"),
        0
    );
}

#[test]
fn zeros_reach_neither_a_read_only_file_nor_a_file_that_took_over_the_name() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("file");
    let ones = vec![1; BLOCK];
    std::fs::write(&path, &ones).unwrap();
    assert!(
        RealDisk
            .open(&path, OpenMode::Read)
            .unwrap()
            .write_zeros(0, BLOCK_BYTES)
            .is_err()
    );
    assert_eq!(std::fs::read(&path).unwrap(), ones);
    let file = RealDisk.open(&path, OpenMode::WriteBlocks).unwrap();
    std::fs::rename(&path, temp.path().join("moved")).unwrap();
    std::fs::write(&path, &ones).unwrap();
    file.write_zeros(0, BLOCK_BYTES).unwrap();
    assert_eq!(std::fs::read(&path).unwrap(), ones);
    assert_eq!(
        std::fs::read(temp.path().join("moved")).unwrap(),
        [0; BLOCK]
    );
}
