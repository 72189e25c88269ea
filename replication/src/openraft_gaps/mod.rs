pub(crate) mod commit_notes;
pub(crate) mod credit;
pub(crate) mod log_search;
pub(crate) mod read_index;
pub(crate) mod silence;
