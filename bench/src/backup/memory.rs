//! Tracks the peak anonymous memory of a process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;

use crate::process::rss_anon;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

/// A sampler that runs until it is dropped.
pub struct Peak {
    before: u64,
    most: Arc<AtomicU64>,
    ended: Arc<AtomicBool>,
    sampler: Option<JoinHandle<()>>,
}

impl Peak {
    /// Starts sampling the process `pid`.
    pub fn of(pid: u32) -> Result<Peak> {
        Peak::every(SAMPLE_INTERVAL, pid)
    }

    /// As [`Peak::of`], with another time between two samples.
    pub fn every(interval: Duration, pid: u32) -> Result<Peak> {
        let before = rss_anon(pid)?;
        let most = Arc::new(AtomicU64::new(before));
        let ended = Arc::new(AtomicBool::new(false));
        let noted = most.clone();
        let end = ended.clone();
        let sampler = std::thread::spawn(move || {
            while !end.load(Ordering::Acquire) {
                // The caller detects and reports a process exit.
                let Ok(now) = rss_anon(pid) else { return };
                noted.fetch_max(now, Ordering::Relaxed);
                std::thread::sleep(interval);
            }
        });
        Ok(Peak {
            before,
            most,
            ended,
            sampler: Some(sampler),
        })
    }

    /// The peak, in bytes.
    pub fn most(&self) -> u64 {
        self.most.load(Ordering::Relaxed)
    }

    /// The peak growth since sampling started, in bytes.
    pub fn growth(&self) -> u64 {
        self.most() - self.before
    }
}

impl Drop for Peak {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Release);
        if let Some(sampler) = self.sampler.take() {
            // A panic in the sampler would not affect cleanup.
            let _ = sampler.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_includes_freed_memory() {
        let peak = Peak::of(std::process::id()).unwrap();
        let taken = vec![1_u8; 64 << 20];
        while peak.growth() < 32 << 20 {
            std::thread::yield_now();
        }
        drop(std::hint::black_box(taken));
        assert!(peak.growth() >= 32 << 20);
    }
}
