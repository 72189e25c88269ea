//! Starts, breaks and compares clusters.

pub mod cluster;
pub mod compare;
pub mod error;
pub mod ports;
pub mod process;
pub mod proxy;
