//! The saved state of a session.
//!
//! ```text
//! {"format": 1, "cluster_id": "...", "session_id": 1099511627777, "ttl_ms": 3600000,
//!  "next_sequence": 8, "unanswered": [{"sequence": 5, "request": "12..."}]}
//! ```
//!
//! `request` is a hex-encoded `calamus.v1.TxnRequest`. After a resume, every unanswered transaction
//! counts as in flight, because the previous process may have sent it.

use std::collections::BTreeMap;

use calamus_proto::v1::TxnRequest;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{Sequences, Session, Unanswered};

/// The version of the format.
const FORMAT: u32 = 1;

/// The state from which [`crate::Client::resume`] continues a session. Save it with serde.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionState {
    format: u32,
    cluster_id: String,
    pub(super) session_id: u64,
    pub(super) ttl_ms: u64,
    next_sequence: u64,
    unanswered: Vec<UnansweredState>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct UnansweredState {
    sequence: u64,
    request: String,
}

/// Why a session cannot be resumed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResumeError {
    /// The session belongs to another cluster or database. A restore also creates a new cluster.
    #[error(
        "the session belongs to cluster {session}, but this is cluster {found}: nothing was sent; \
         give the addresses of that cluster, or open a new session on this one; each database \
         counts as a cluster"
    )]
    OtherCluster {
        /// The session's cluster.
        session: String,
        /// The client's cluster.
        found: String,
    },
    /// The state is damaged or has an unknown format.
    #[error("the session state is malformed: {0}")]
    Malformed(String),
}

impl SessionState {
    pub(super) fn of(session: &Session) -> SessionState {
        let sequences = session.sequences();
        let unanswered =
            sequences
                .unanswered
                .iter()
                .map(|(sequence, unanswered)| UnansweredState {
                    sequence: *sequence,
                    request: hex::encode(unanswered.request.encode_to_vec()),
                });
        SessionState {
            format: FORMAT,
            cluster_id: session.inner.client.topology().cluster_id,
            session_id: session.id(),
            ttl_ms: u64::try_from(session.ttl().as_millis()).unwrap_or(u64::MAX),
            next_sequence: sequences.next,
            unanswered: unanswered.collect(),
        }
    }

    pub(super) fn sequences(&self, cluster_id: &str) -> Result<Sequences, ResumeError> {
        if self.format != FORMAT {
            let what = format!(
                "it has format {}, but this program supports {FORMAT}",
                self.format
            );
            return Err(ResumeError::Malformed(what));
        }
        let both_are_known = !self.cluster_id.is_empty() && !cluster_id.is_empty();
        if both_are_known && self.cluster_id != cluster_id {
            return Err(ResumeError::OtherCluster {
                session: self.cluster_id.clone(),
                found: cluster_id.to_owned(),
            });
        }

        let mut unanswered = BTreeMap::new();
        for UnansweredState { sequence, request } in &self.unanswered {
            let malformed =
                |what: String| ResumeError::Malformed(format!("sequence {sequence}: {what}"));
            if *sequence == 0 || *sequence >= self.next_sequence {
                return Err(malformed(format!(
                    "it is not below {}, the next one",
                    self.next_sequence
                )));
            }
            let bytes = hex::decode(request).map_err(|error| malformed(error.to_string()))?;
            let request =
                TxnRequest::decode(&bytes[..]).map_err(|error| malformed(error.to_string()))?;
            unanswered.insert(
                *sequence,
                Unanswered {
                    request,
                    lost: true,
                    runs: 0,
                    copies: 0,
                },
            );
        }
        if self.next_sequence == 0 {
            return Err(ResumeError::Malformed("the first sequence is 1".to_owned()));
        }
        Ok(Sequences {
            next: self.next_sequence,
            unanswered,
        })
    }
}
