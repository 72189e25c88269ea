//! Fault injection: which call on which file fails, and how.

use std::ffi::OsString;
use std::path::Path;

/// How a call fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// A read fails with `EIO`.
    FailRead,
    /// A write, length change or punch fails with `EIO`. A write may be partly done.
    FailWrite,
    /// A file sync fails with `EIO` and abandons the unsynced data.
    FailSync,
    /// A directory sync fails with `EIO`. Its changes stay pending.
    FailSyncDirectory,
    /// A write or length change fails with `ENOSPC`. A write may be partly done.
    NoSpace,
    /// A write is acknowledged but dropped, which leaves stale data.
    LostWrite,
    /// A write is acknowledged but lands this many bytes later, clipped to the end of the file.
    MisdirectedWrite(u64),
}

/// The kinds of calls that can fail or stall.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    /// `read_at`.
    Read,
    /// `write_at`.
    Write,
    /// `set_len`, `punch`.
    Change,
    /// `sync_data`.
    Sync,
    /// `sync_dir`.
    SyncDirectory,
}

impl Fault {
    fn applies_to(self, call: Call) -> bool {
        match self {
            Self::FailRead => call == Call::Read,
            Self::FailWrite | Self::NoSpace => matches!(call, Call::Write | Call::Change),
            Self::FailSync => call == Call::Sync,
            Self::FailSyncDirectory => call == Call::SyncDirectory,
            Self::LostWrite | Self::MisdirectedWrite(_) => call == Call::Write,
        }
    }
}

/// A fault and its trigger. By default it fires once, at the next matching call on any file.
#[derive(Clone, Debug)]
pub struct Trouble {
    /// `None` means `EMFILE` on open. It has no variant, because released programs match on
    /// [`Fault`] exhaustively.
    fault: Option<Fault>,
    place: Option<OsString>,
    after: u64,
    times: u64,
    one_in: u64,
}

impl Trouble {
    /// Fires `fault` at the next call that it applies to.
    #[must_use]
    pub fn new(fault: Fault) -> Self {
        Self {
            fault: Some(fault),
            ..Self::too_many_open_files()
        }
    }

    /// Fails the next `open`, or the open at the start of `sync_dir`, with `EMFILE`.
    #[must_use]
    pub fn too_many_open_files() -> Self {
        Self {
            fault: None,
            place: None,
            after: 0,
            times: 1,
            one_in: 1,
        }
    }

    /// Matches only paths with this component: `data`, `journal`, `node.meta`, `vote`, ...
    #[must_use]
    pub fn of(self, part: &str) -> Self {
        Self {
            place: Some(part.into()),
            ..self
        }
    }

    /// Skips this many matching calls first.
    #[must_use]
    pub fn after(self, calls: u64) -> Self {
        Self {
            after: calls,
            ..self
        }
    }

    /// Fires this many times.
    #[must_use]
    pub fn times(self, times: u64) -> Self {
        Self { times, ..self }
    }

    /// Fires with a probability of 1 in `calls`, determined by the disk's seed.
    ///
    /// # Panics
    /// If `calls` is 0.
    #[must_use]
    pub fn one_in(self, calls: u64) -> Self {
        assert!(calls > 0, "one in 0 calls");
        Self {
            one_in: calls,
            ..self
        }
    }

    /// Counts a call of the matching kind. Returns whether the fault fires.
    fn fires(&mut self, path: &Path, random: &mut SplitMix) -> bool {
        let is_elsewhere = self
            .place
            .as_ref()
            .is_some_and(|part| path.iter().all(|found| found != part));
        if self.times == 0 || is_elsewhere {
            return false;
        }
        if self.after > 0 {
            self.after -= 1;
            return false;
        }
        let fires = self.one_in == 1 || random.draw().is_multiple_of(self.one_in);
        self.times -= u64::from(fires);
        fires
    }
}

/// The planned faults and stalls of a disk.
#[derive(Default)]
pub(super) struct FaultPlan {
    pub planned: Vec<Trouble>,
    pub random: SplitMix,
    /// Whether reads and writes may be short.
    pub short: bool,
    /// Active stalls, as (id, kind of call, path component).
    pub stalls: Vec<(u64, Call, OsString)>,
    /// How many calls block now.
    pub stalled: usize,
    pub next_stall: u64,
    /// How many faults have happened.
    pub fired: u64,
}

impl FaultPlan {
    pub fn new(seed: u64, short: bool) -> Self {
        Self {
            random: SplitMix(seed ^ 0x7472_6F75_626C_6573),
            short,
            ..Self::default()
        }
    }

    /// The fault to inject into this call, if any.
    pub fn fire(&mut self, call: Call, path: &Path) -> Option<Fault> {
        let applies = |fault: Option<Fault>| fault.is_some_and(|fault| fault.applies_to(call));
        self.fire_first(path, applies)?.fault
    }

    /// Fires the first planned fault that `applies` and is due.
    pub fn fire_first(
        &mut self,
        path: &Path,
        applies: impl Fn(Option<Fault>) -> bool,
    ) -> Option<&Trouble> {
        self.planned.retain(|trouble| trouble.times > 0);
        for trouble in &mut self.planned {
            if !applies(trouble.fault) {
                continue;
            }
            let fires = trouble.fires(path, &mut self.random);
            if fires {
                self.fired += 1;
                return Some(trouble);
            }
        }
        None
    }

    pub fn blocks(&self, call: Call, path: &Path) -> bool {
        self.stalls
            .iter()
            .any(|(_, stalled, part)| *stalled == call && path.iter().any(|found| found == part))
    }

    /// How many of `length` bytes the next call transfers.
    pub fn piece(&mut self, length: usize) -> usize {
        if !self.short || length < 2 || self.random.draw().is_multiple_of(2) {
            return length;
        }
        1 + self.random.below(length - 1)
    }
}

/// SplitMix64 (Steele, Lea, Flood 2014): a small random generator that works with any seed.
#[derive(Default)]
pub(super) struct SplitMix(pub u64);

impl SplitMix {
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// A number in `0..end`.
    pub fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.draw() % end as u64).expect("below an index")
    }
}
