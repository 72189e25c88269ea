//! Certificates and TLS connections, for nodes and clients. Applications use `calamus_client::Credentials`.
//!
//! | module | job |
//! | --- | --- |
//! | `certificate` | what a certificate says, and whether it is a node's or a user's |
//! | [`files`] | reads PEM files as people save them, and explains what is wrong with one |
//! | `verify` | checks the other side's certificate |
//! | `material` | [`Tls`]: the contents of a set of files, which can be read again |
//! | `dial` | [`Dialer`]: opens gRPC channels, with or without TLS |
//! | `pki` | an authority in a directory (feature `pki`) |
//!
//! Connections use TLS 1.3 or 1.2, and never resume a session: every handshake checks the current files.

#![warn(missing_docs)]

mod certificate;
mod dial;
pub mod files;
mod material;
#[cfg(feature = "pki")]
pub mod pki;
mod verify;

pub use certificate::{Certificate, Holder, NODE_MARK, WARN_BEFORE_EXPIRY, date};
pub use dial::{Dialer, Rejected, Transport, buffered};
pub use files::{FileError, Files};
pub use material::{Material, Role, Tls};
pub use rustls;
