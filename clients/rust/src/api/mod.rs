//! What applications call. Each file adds the methods of its feature to `Client` or `Tree`.

mod access;
pub(crate) mod admin;
pub(crate) mod client;
mod compat;
mod databases;
pub(crate) mod delete;
pub(crate) mod expiry;
pub(crate) mod layers;
pub(crate) mod lease;
mod lease_list;
mod raw;
pub(crate) mod run;
pub(crate) mod scan;
mod services;
pub(crate) mod session;
#[allow(missing_docs)]
pub mod site;
pub(crate) mod tree;
pub(crate) mod txn;
pub(crate) mod values;
pub(crate) mod watch;

#[cfg(test)]
mod client_test;
#[cfg(test)]
mod conditions_test;
#[cfg(test)]
mod databases_test;
#[cfg(test)]
mod misuse_test;
#[cfg(test)]
mod services_test;
#[cfg(test)]
mod session_test;
