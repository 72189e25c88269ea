//! The means of measuring. The host's own catalogue of metrics is in `database/metrics.rs`, and
//! each feature adds its own.
//!
//! | file | job |
//! | --- | --- |
//! | `calls` | counts and times the gRPC calls |
//! | `memory` | the figures of the memory budget |
//! | `process` | what the kernel knows of this process |
//! | `exposition` | the page of metrics, in Prometheus' formats |

pub mod calls;
pub mod exposition;
pub mod memory;
pub mod process;
