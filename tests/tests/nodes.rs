//! The tests on clusters of real processes. They are one program, because each program costs a link,
//! and its own copy of generic code.

mod client;
mod cluster;
mod databases;
mod fault;
mod layers;
