//! Module paths and names of earlier releases.

#![allow(deprecated)]

macro_rules! moved {
    ($($old:ident: $note:literal => { $($items:tt)* })*) => {$(
        #[doc(hidden)]
        #[deprecated(note = $note)]
        pub mod $old {
            pub use crate::$($items)*;
        }
    )*};
}

moved! {
    disk: "use `config::faults`" => { config::faults::{FaultGate as Door, from_environment} }
    endpoint: "use `config::Endpoint`" => { config::Endpoint }
    moved: "use `peer::address`" => { peer::address::* }
    parent: "use `process::parent`" => { process::parent::* }
    planted: "use `config::faults`" => { config::faults::{kv_is_shut, raft_id_is_kept, split_percent} }
    settings: "use `config::file`" => { config::file::* }
    small_file: "use `startup::small_file`" => { startup::small_file::* }
    status: "use `services::status`" => { services::status::* }
}

/// Re-exported as `startup::place`.
#[doc(hidden)]
#[deprecated(note = "use `startup::open`")]
pub mod place {
    use crate::failure::Failure;
    pub use calamus_host::startup::directory::clear_unfinished;
    use calamus_host::startup::directory::{DirectoryState, inspect};

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Place {
        Database,
        New,
        Unfinished(crate::startup::first_start::FirstStart),
    }

    pub fn look(
        disk: &dyn calamus_engine::env::Disk,
        directory: &std::path::Path,
    ) -> Result<Place, Failure> {
        match inspect(disk, directory)? {
            DirectoryState::Database => Ok(Place::Database),
            DirectoryState::New => Ok(Place::New),
            DirectoryState::Unfinished(file) => Ok(Place::Unfinished(file.flags)),
            DirectoryState::MetaLost => {
                let what = format!("{} has no node.meta", directory.display());
                Err(Failure::new(
                    what,
                    "the file was lost",
                    "run `calamus serve` on it, and its peers seed it",
                ))
            }
        }
    }
}
