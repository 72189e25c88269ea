//! Certificates and TLS connections, for nodes and clients. Applications use
//! `calamus_client::Credentials`.
//!
//! | module | job |
//! | --- | --- |
//! | `certificate` | what a certificate says, and whether it is a node's or a user's |
//! | [`files`] | reads PEM files as people save them, and explains what is wrong with one |
//! | `provider` | the cryptography: `ring`, and P-521 |
//! | `rules` | what a set of files is for, and limits on names, versions and cipher suites |
//! | `chain` | whether a chain leads to a trusted certificate, by the rules of Go |
//! | `host_name` | whether a certificate is valid for a host |
//! | `transport` | a connection, and the errors of opening one |
//! | `trust` | the trusted and the revoked certificates of one side |
//! | `verify` | the checks within a handshake |
//! | `client_authorities` | [`ClientAuthorities`]: the authorities that one database trusts |
//! | `material` | [`Tls`]: the contents of a set of files, which can be read again |
//! | `choice`, `path_prefix` | the two ways in which a connection reaches a named database |
//! | `dial` | [`Dialer`]: opens gRPC channels, with or without TLS |
//! | `der`, `pki` | an authority in a directory (feature `pki`) |
//!
//! Connections use TLS 1.3 or 1.2, and never resume a session: every handshake checks the current
//! files.

#![warn(missing_docs)]

mod certificate;
mod chain;
#[doc(hidden)]
pub mod choice;
mod client_authorities;
#[cfg(feature = "pki")]
mod der;
mod dial;
pub mod files;
mod host_name;
mod material;
mod path_prefix;
#[cfg(feature = "pki")]
pub mod pki;
mod provider;
mod rules;
mod transport;
mod trust;
mod verify;

pub use certificate::{
    Certificate, DATABASE_MARK, Holder, NODE_MARK, REPLICA_MARK, WARN_BEFORE_EXPIRY, date,
};
pub use client_authorities::ClientAuthorities;
pub use dial::{Dialer, ServerCheck};
pub use files::{FileError, Files};
#[doc(hidden)]
pub use material::RENEW;
pub use material::{Material, Tls};
pub use rules::{Duty, Protocols, Role, Rules, Version};
pub use rustls;
pub use transport::{Rejected, Transport, buffered};
