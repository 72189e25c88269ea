//! Replaces `#[tracing::instrument]` in the dependencies of this workspace. Calamus does not use it.
//!
//! The original copies the whole future of an `async fn` at each call, even if its span is disabled.
//! openraft has it on `run_engine_commands`, which a leader calls about 17 times for one write, with
//! a future of 1,608 bytes.
//!
//! The events in such a function still appear in the log, without the function's name before them.
//! Spans that are made by hand are not affected.

use proc_macro::TokenStream;

/// Leaves the function as it is.
#[proc_macro_attribute]
pub fn instrument(_: TokenStream, function: TokenStream) -> TokenStream {
    function
}
