//! Module paths of earlier releases.

pub use crate::config::{self as endpoint, faults as disk, file as settings};
pub use crate::peer::address as moved;
pub(crate) use crate::peer::clock;
pub use crate::process::parent;
pub(crate) use crate::process::{output, signals};
pub use crate::services::status;
pub use crate::startup::small_file;
