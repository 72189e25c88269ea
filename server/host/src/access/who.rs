//! The identity that a caller has proved.

use std::sync::Arc;

use calamus_replication::error::{TxnError, reason};
use calamus_tls::{Certificate, Holder};

use super::password::Token;

#[derive(Clone)]
pub enum Who {
    Anonymous,
    /// With its name, unless all nodes share the certificate.
    Node(Option<Arc<str>>),
    Certificate(Arc<str>),
    Token(Arc<Token>),
    /// Only the calls of the relay admit it.
    Replica(Arc<str>),
}

impl From<&Certificate> for Who {
    fn from(certificate: &Certificate) -> Who {
        match &certificate.holder {
            holder if certificate.is_replica => Who::Replica(holder.name().into()),
            Holder::Node(name) => Who::Node(Some(name.as_str().into())),
            Holder::AnyNode => Who::Node(None),
            Holder::User(name) => Who::Certificate(name.as_str().into()),
            Holder::Authority(_) => Who::Anonymous,
        }
    }
}

impl Who {
    /// The name, and how it was proved.
    pub fn describe(&self) -> (&str, &'static str) {
        match self {
            Who::Anonymous => ("", "nothing"),
            Who::Node(name) => (name.as_deref().unwrap_or(calamus_tls::NODE_MARK), "node"),
            Who::Certificate(name) => (name, "certificate"),
            Who::Replica(name) => (name, "replica"),
            Who::Token(token) => (&token.claims.user, "token"),
        }
    }
}

pub(super) fn only_follows() -> TxnError {
    let text = "a replica's certificate allows following a cluster, and nothing else; use a user's certificate or a token";
    TxnError::invalid(reason::PERMISSION_DENIED, text)
}
