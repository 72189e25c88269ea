//! What copies do with indexes.

use calamus_replication::layer::{OnDump, OnLostWrite, OnRename, StateKind};

/// The declaration of one kind of index. `catalog` has the name of its tree of definitions.
pub const fn state_kind(
    catalog: &'static [&'static str; 1],
    noun: &'static str,
    export: &'static str,
) -> StateKind {
    StateKind::new(
        catalog[0],
        noun,
        OnDump::Copied {
            listed_in: catalog,
            adopt: None,
        },
        Some(export),
        "a node builds them again, and refuses their queries until then; if a definition is lost, \
         create that index again",
        OnRename::Follows,
        // A creation and a drop leave a note, and all else follows from the documents.
        OnLostWrite::Internal,
    )
}
