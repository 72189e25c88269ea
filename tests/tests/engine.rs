//! The tests of the engine that need no process. They are one program, because each program costs a
//! link, and its own copy of generic code.

mod crash;
mod damage;
/// The fuzz targets' own tests. Here they need no second build of the engine.
#[path = "../../engine/fuzz/src/lib.rs"]
pub mod fuzz;
mod model;
