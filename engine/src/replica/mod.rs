//! What a consensus layer needs from the engine.

pub mod feed;
pub mod seed;

#[doc(hidden)]
pub use crate::fail_points::FailPoints;
