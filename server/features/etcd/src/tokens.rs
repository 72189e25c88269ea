//! Keeps a token alive while it is used, as etcd does. Many clients sign in only once.
//!
//! A token carries a signed expiry. Each use moves its *deadline* to one lifetime from now, in the
//! node's memory. When that has moved by a tenth of the lifetime, a background task stores it, for
//! the other nodes and for restarts. No call waits for that write, so a token needs no quorum.
//!
//! ```text
//! key in $auth, without a value; times in us since 1970, big endian:
//!     "used/" | signed expiry 8 | the user's public key 32 | deadline 8
//! ```
//!
//! # Why this is safe
//!
//! - Only a use before the deadline moves it, so an idle token ends for good.
//! - The signature and the user's key are still checked for each call. So a new password ends the
//!   token, and nothing that is stored here helps to forge one.
//! - Each deadline has its own key, which is deleted only once it has passed. So nodes cannot undo
//!   each other's writes, however late those arrive.
//! - Calamus' own API and older nodes know only the signed expiry. They refuse sooner, never later.

use std::collections::HashMap;
use std::ops::Bound;
use std::time::Duration;

use calamus_engine::ReadTxn;
use calamus_engine::misses::from_memory;
use calamus_host::access::Token;
use calamus_host::access::policy::TREE;
use calamus_host::database::Database;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{Delete, Operation, Put, TxnRequest};
use calamus_replication::Node;
use calamus_replication::error::TxnError;
use calamus_replication::layer::LayerError;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::flags::EtcdConfig;
use crate::retired::RetiredKeys;

const PREFIX: &[u8] = b"used/";
const PREFIX_END: &[u8] = b"used0";
/// How often in a lifetime the deadline of a busy token is stored.
const STEPS: u32 = 10;
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
const PUTS_AT_ONCE: usize = 250;
/// The keys that each write examines. They are more than it adds, so old ones do not pile up.
const SWEPT_AT_ONCE: usize = 4 * PUTS_AT_ONCE;
/// With more tokens in use, the node falls back on the stored deadlines.
const MAX_REMEMBERED: usize = 100_000;

/// The tokens of one database on one node.
pub struct Tokens {
    node: Node,
    /// `None` if a use does not prolong a token.
    lifetime: Option<Duration>,
    uses: Mutex<Uses>,
    has_unstored: Notify,
    pub retired: RetiredKeys,
}

/// The maps are keyed by [`prefix_of`].
#[derive(Default)]
struct Uses {
    deadlines: HashMap<Vec<u8>, Deadline>,
    unstored: HashMap<Vec<u8>, u64>,
    /// Where the search for passed deadlines continues.
    sweep_from: Option<Vec<u8>>,
}

#[derive(Clone, Copy)]
struct Deadline {
    here_micros: u64,
    /// What the other nodes know, or will soon.
    shared_micros: u64,
}

impl Tokens {
    pub fn of(database: &Database) -> Tokens {
        let flags: EtcdConfig = database.config.flags();
        if flags.etcd_fixed_tokens {
            return Tokens::new(&database.node, None);
        }
        let lifetime = Duration::from_secs(database.config.security.token_s.into());
        Tokens::new(&database.node, Some(lifetime))
    }

    fn new(node: &Node, lifetime: Option<Duration>) -> Tokens {
        Tokens {
            node: node.clone(),
            lifetime,
            uses: Mutex::default(),
            has_unstored: Notify::new(),
            retired: RetiredKeys::default(),
        }
    }

    /// Prolongs a token. Returns false if it has expired.
    pub fn note_use(&self, token: &Token, now_micros: u64) -> bool {
        let Some(lifetime) = self.lifetime else {
            return now_micros < token.claims.expires_micros;
        };
        let prefix = prefix_of(token);
        let remembered = self.uses.lock().deadlines.get(&prefix).copied();
        let mut deadline = match remembered {
            Some(deadline) if now_micros < deadline.here_micros => deadline,
            _ => self.shared_deadline(token, &prefix, now_micros),
        };
        if deadline.here_micros <= now_micros {
            return false;
        }

        let lifetime_micros = lifetime.as_micros() as u64;
        deadline.here_micros = deadline.here_micros.max(now_micros + lifetime_micros);
        let gain_micros = deadline.here_micros - deadline.shared_micros;
        let is_due = gain_micros >= lifetime_micros / u64::from(STEPS);
        let mut uses = self.uses.lock();
        if is_due && !self.node.is_replica() && uses.unstored.len() < MAX_REMEMBERED {
            deadline.shared_micros = deadline.here_micros;
            uses.unstored.insert(prefix.clone(), deadline.here_micros);
            self.has_unstored.notify_one();
        }
        if remembered.is_none() {
            uses.forget_expired(now_micros);
        }
        uses.deadlines.insert(prefix, deadline);
        true
    }

    /// If the tree is unreadable, the signed expiry holds.
    fn shared_deadline(&self, token: &Token, prefix: &[u8], now_micros: u64) -> Deadline {
        let read = || stored_deadline(&self.node.engine().read(), prefix).ok();
        let stored = if now_micros < token.claims.expires_micros {
            // The token is good anyway. A miss costs at most one needless write of its deadline.
            from_memory(read).flatten()
        } else {
            read()
        };
        let micros = token.claims.expires_micros.max(stored.unwrap_or(0));
        Deadline {
            here_micros: micros,
            shared_micros: micros,
        }
    }

    /// The background task that stores the deadlines.
    pub async fn keep_stored(&self) -> ! {
        let step = self.lifetime.unwrap_or_default() / STEPS;
        loop {
            self.has_unstored.notified().await;
            if let Err(error) = self.store(self.node.wall_clock().micros()).await {
                tracing::debug!(%error, "the other nodes do not know yet which tokens are in use");
                self.has_unstored.notify_one();
            }
            tokio::time::sleep(step.min(LONGEST_PAUSE)).await;
        }
    }

    /// Stores the deadlines that wait. After a failure, the rest keep waiting.
    async fn store(&self, now_micros: u64) -> Result<(), TxnError> {
        let waiting: Vec<_> = self.uses.lock().unstored.clone().into_iter().collect();
        for part in waiting.chunks(PUTS_AT_ONCE) {
            let mut operations = self.sweep(now_micros).await?;
            for (prefix, deadline_micros) in part {
                operations.push(put_of(prefix, *deadline_micros));
            }
            let txn = TxnRequest {
                operations,
                ..TxnRequest::default()
            };
            self.node.system_txn(txn).await?;

            let unstored = &mut self.uses.lock().unstored;
            for (prefix, deadline_micros) in part {
                if unstored.get(prefix) == Some(deadline_micros) {
                    unstored.remove(prefix);
                }
            }
        }
        Ok(())
    }

    /// Examines the next keys, and returns a delete for each deadline that has passed.
    async fn sweep(&self, now_micros: u64) -> Result<Vec<Operation>, LayerError> {
        let from = self.uses.lock().sweep_from.take();
        let snapshot = self.node.engine().read();
        let read = move || keys_to_sweep(&snapshot, from.as_deref().unwrap_or(PREFIX));
        let mut keys = self.node.read_pages(read).await?;
        if keys.len() > SWEPT_AT_ONCE {
            self.uses.lock().sweep_from = keys.pop();
        }
        keys.retain(|key| deadline_in(key) <= now_micros);
        Ok(keys.iter().map(|key| delete_of(key)).collect())
    }
}

/// The keys of one sweep, and the first key of the next.
fn keys_to_sweep(snapshot: &ReadTxn, from: &[u8]) -> Result<Vec<Vec<u8>>, LayerError> {
    let mut keys = Vec::new();
    let range = snapshot.range(TREE, Bound::Included(from), Bound::Excluded(PREFIX_END))?;
    let Some(mut range) = range else {
        return Ok(keys);
    };
    let mut has_key = range.first()?;
    while has_key && keys.len() <= SWEPT_AT_ONCE {
        keys.push(range.key().to_vec());
        has_key = range.next()?;
    }
    Ok(keys)
}

impl Uses {
    /// Forgets expired tokens before the map would grow.
    fn forget_expired(&mut self, now_micros: u64) {
        let deadlines = &mut self.deadlines;
        if deadlines.len() < deadlines.capacity() {
            return;
        }
        deadlines.retain(|_, deadline| now_micros < deadline.here_micros);
        if deadlines.len() >= MAX_REMEMBERED {
            deadlines.clear();
        }
        deadlines.reserve(deadlines.len() / 8);
    }
}

/// How all keys of this token begin.
fn prefix_of(token: &Token) -> Vec<u8> {
    let expiry = token.claims.expires_micros.to_be_bytes();
    [PREFIX, &expiry, &token.public_key].concat()
}

fn deadline_in(key: &[u8]) -> u64 {
    key.last_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// The latest stored deadline of a token, or 0.
fn stored_deadline(snapshot: &ReadTxn, prefix: &[u8]) -> Result<u64, LayerError> {
    if let Some(mut keys) = snapshot.prefix(TREE, prefix)?
        && keys.last()?
    {
        return Ok(deadline_in(keys.key()));
    }
    Ok(0)
}

fn put_of(prefix: &[u8], deadline_micros: u64) -> Operation {
    let put = Put {
        tree: TREE.to_owned(),
        key: [prefix, &deadline_micros.to_be_bytes()].concat().into(),
        ..Put::default()
    };
    Operation {
        kind: Some(Kind::Put(put)),
    }
}

fn delete_of(key: &[u8]) -> Operation {
    let delete = Delete {
        tree: TREE.to_owned(),
        key: key.to_vec().into(),
    };
    Operation {
        kind: Some(Kind::Delete(delete)),
    }
}

#[cfg(test)]
#[path = "tokens_test.rs"]
mod tokens_test;
