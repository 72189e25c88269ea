//! What a consensus layer needs from the engine.

pub mod feed;
pub mod seed;

pub use crate::journal::LogEnd;
#[doc(hidden)]
pub use calamus_disk::FailPoints;
