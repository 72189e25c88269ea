//! The crate as its users see it.

mod released_api;
mod surface;
