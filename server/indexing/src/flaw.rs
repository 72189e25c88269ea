//! The error of a value that an index cannot hold.

/// Why an index cannot hold a value.
#[derive(Debug, PartialEq, Eq)]
pub enum Flaw {
    /// It is no document at all, so `skip_other_values` applies. The text begins like "it is not".
    OtherValue(String),
    /// The text names the field, what is wrong with it, and what to do.
    Field(String),
}
