//! The change feed for layers, on every node.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use calamus_engine::ReadTxn;
use calamus_engine::replica::feed::{Change, FrameChanges};
use calamus_engine::replica::{Engine, TailNext};

/// How soon a reader's thread notices that its node is gone, and how long it pauses after an error.
const PAUSE: Duration = Duration::from_millis(200);

/// Follows the committed changes of all trees, for example to keep an index in memory.
pub trait FeedReader: Send + 'static {
    /// Starts over from this state. Called first, and again whenever the feed has a gap: after
    /// seeding, after lagging beyond the journal, or after a panic of the reader.
    fn reset(&mut self, state: &ReadTxn);

    /// The next changes, as whole transactions in commit order. [`Change::tree`] is an index into
    /// `trees`.
    fn changed(&mut self, trees: &[String], changes: &[Change]);
}

/// A reader's thread. It ends when this is dropped, or when the engine closes.
pub(crate) struct Feeding(Arc<AtomicBool>);

impl Feeding {
    pub(crate) fn start(
        engine: &Engine,
        layer: &'static str,
        mut reader: Box<dyn FeedReader>,
    ) -> std::io::Result<Self> {
        let engine = engine.clone();
        let stop = Arc::new(AtomicBool::new(false));
        let feeding = Self(stop.clone());
        std::thread::Builder::new()
            .name("layer-feed".to_owned())
            .spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    match catch_unwind(AssertUnwindSafe(|| feed(&engine, &mut *reader, &stop))) {
                        Ok(Ok(())) => return,
                        Ok(Err(error)) => {
                            tracing::debug!(layer, %error, "a layer's feed starts over")
                        }
                        Err(_) => {
                            tracing::error!(layer, "a layer's feed starts over after its panic")
                        }
                    }
                    std::thread::sleep(PAUSE);
                }
            })?;
        Ok(feeding)
    }
}

impl Drop for Feeding {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn feed(
    engine: &Engine,
    reader: &mut dyn FeedReader,
    stop: &AtomicBool,
) -> Result<(), Box<dyn std::error::Error>> {
    let state = engine.read();
    let mut position = engine.feed_after(state.txn_id())?;
    reader.reset(&state);
    drop(state);
    let mut tail = engine.tail(position.next());
    while !stop.load(Ordering::Relaxed) {
        match tail.next_within(PAUSE)? {
            TailNext::Frame(frame) => {
                let frame = FrameChanges::decode(frame)?;
                let changes = position.take(&frame)?;
                if !changes.is_empty() {
                    reader.changed(frame.trees(), changes);
                }
            }
            TailNext::Closed => break,
            TailNext::TimedOut => {}
        }
    }
    Ok(())
}
