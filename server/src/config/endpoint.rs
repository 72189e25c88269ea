//! An address as an operator writes it: the client's, so that every flag takes the same.

pub use calamus_client::Endpoint;
