//! Shared test support.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`oracle`] | a reference model of the engine and its log |
//! | [`engine_driver`] | drives engines through power cuts and compares them with the model |
//! | [`boundary_disk`] | calls a hook before every change to a disk |
//! | [`gate`] | blocks disk operations on demand |
//! | [`wait`] | polling, and test sizes for the default and the long run |
//! | [`cluster`] | starts, kills, freezes and wipes nodes, makes their databases, and runs the final checks |
//! | [`acknowledged`] | a load that records outcomes and checks the nodes against them |
//! | [`compare`] | compares the directories of stopped nodes |

pub mod acknowledged;
pub mod boundary_disk;
pub mod cluster;
pub mod compare;
pub mod engine_driver;
pub mod gate;
pub mod oracle;
pub mod wait;

/// The message of a caught panic.
#[must_use]
pub fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string))
        .unwrap_or_else(|| "a panic".into())
}
