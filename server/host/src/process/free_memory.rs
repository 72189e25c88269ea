//! The functions with which the program's allocator returns free memory to the kernel. The loop in
//! `serve/memory.rs` calls them.

use std::sync::OnceLock;

pub(crate) static COLLECTOR: OnceLock<fn()> = OnceLock::new();
pub(crate) static HURRY: OnceLock<fn(bool)> = OnceLock::new();

/// Names the function with which the program's allocator returns what has been free for long enough.
/// Only the first call counts, and it must precede the node's start.
pub fn collect_with(collector: fn()) {
    COLLECTOR.get_or_init(|| collector);
}

/// As [`collect_with`], for the function that tells the allocator whether to return memory without delay.
pub fn hurry_with(switch: fn(bool)) {
    HURRY.get_or_init(|| switch);
}
