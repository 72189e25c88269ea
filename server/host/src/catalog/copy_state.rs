//! The words in `CopyReport::state` that callers compare. An open copy may report any other state of
//! a node too.

/// It leads, or has caught up with a leader since it opened.
pub const READY: &str = "ready";
/// It has its files, and is closed or closes.
pub const CLOSED: &str = "closed";
pub const OPENING: &str = "opening";
/// Its node has not found its files yet, or must fill them first.
pub const NO_FILES: &str = "its files are not ready";
