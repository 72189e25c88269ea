//! Leases: keys that last only while their client renews them. [`LeaseTimes`] decides when one
//! ends.
//!
//! | tree | key | value |
//! | --- | --- | --- |
//! | `$leases` | id, big endian | [`Stored`] |
//! | `$leases.keys` | id, and 16 bytes of a hash of tree and key | [`Bound`] |
//! | `$leases.idle` | see [`IdleTimes`](crate::layer::IdleTimes) | |
//!
//! A binding names the version that it was made for. A later write changes the version, and so
//! releases the key. That is why ordinary puts need not know about leases.
//!
//! A lease ends in one transaction. Only if its deletes exceed the size of one does it end in
//! several, and it accepts no renewal from the first of them on.
//!
//! A database that is restored beside its original *disowns* the leases of the backup. No client can
//! use them there, and they end with their keys after their time to live.

pub(super) mod held;
#[cfg(test)]
mod leases_test;
pub(crate) mod older_leader;
pub(super) mod state;

use std::ops::Bound::Included;
use std::time::Duration;

use bytes::Bytes;
use calamus_disk::ids::Term;
use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::Entry;
use calamus_proto::v1::{LeaseState, LeasedKey, Put, PutLeased, RevokeLeaseResponse};
use prost::{Message, Oneof};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::error::{TxnError, reason};
use crate::layer::{Agenda, Layer, LayerError, LayerTxn, LeaseTimes};
use crate::version::Capability;

pub(crate) const TREE: &str = "$leases";
const KEYS: &str = "$leases.keys";
const IDLE: &str = "$leases.idle";

const TTL_MILLIS: std::ops::RangeInclusive<u64> = 1_000..=30 * 86_400_000;
const MAX_LEASES: u64 = 100_000;
/// So many deletes fit one transaction, even if each changes a page of its own.
const MAX_KEYS: u64 = 1_000;
/// The end of a lease stops when it has added this much to its record, which leaves space for one
/// more delete.
const END_BYTES: usize = 14 << 20;
const DISOWNED_AT_ONCE: usize = 1_000;

#[derive(Clone, Copy, Message)]
pub(crate) struct Stored {
    /// 0 once the lease has begun to end.
    #[prost(uint64, tag = "1")]
    ttl_millis: u64,
    #[prost(fixed64, tag = "2")]
    pub(crate) owner: u64,
    #[prost(bool, tag = "3")]
    pub(crate) is_disowned: bool,
}

/// Disowns some of the leases that were last written up to a transaction.
#[derive(Clone, Copy, Message)]
pub(crate) struct Disown {
    #[prost(uint64, tag = "1")]
    pub(crate) up_to_txn: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) from_id: u64,
}

#[derive(Message)]
struct Bound {
    #[prost(string, tag = "1")]
    tree: String,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(uint64, tag = "3")]
    version: u64,
}

#[derive(Message)]
pub(crate) struct Request {
    #[prost(oneof = "Kind", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub(crate) kind: Option<Kind>,
}

#[derive(Oneof)]
pub(crate) enum Kind {
    #[prost(message, tag = "1")]
    Grant(Stored),
    #[prost(uint64, tag = "2")]
    Renew(u64),
    #[prost(uint64, tag = "3")]
    Describe(u64),
    #[prost(uint64, tag = "4")]
    Revoke(u64),
    #[prost(uint64, tag = "5")]
    Expire(u64),
    /// A chore, which never leaves the leader.
    #[prost(message, tag = "6")]
    StoreIdleTimes(()),
    #[prost(message, tag = "7")]
    Disown(Disown),
}

#[derive(Message)]
pub(crate) struct Response {
    #[prost(message, required, tag = "1")]
    pub(crate) state: LeaseState,
    #[prost(message, required, tag = "2")]
    pub(crate) revoked: RevokeLeaseResponse,
    /// Where the next [`Disown`] continues, if one is needed.
    #[prost(uint64, optional, tag = "3")]
    pub(crate) next_id: Option<u64>,
}

impl Stored {
    pub(crate) fn new(ttl_millis: u64, owner: u64) -> Self {
        Self {
            ttl_millis,
            owner,
            is_disowned: false,
        }
    }

    pub(crate) fn read(entry: Option<Entry<'_>>) -> Result<Option<Self>, LayerError> {
        let Some(entry) = entry else { return Ok(None) };
        Self::parse(&entry.value.to_vec()?).map(Some)
    }

    fn parse(value: &[u8]) -> Result<Self, LayerError> {
        Self::decode(value).map_err(|error| LayerError::unreadable(TREE, error))
    }

    /// Whether a client may use it.
    pub(crate) fn is_living(self) -> bool {
        self.ttl_millis > 0 && !self.is_disowned
    }

    pub(crate) fn ttl(self) -> Duration {
        Duration::from_millis(self.ttl_millis)
    }
}

pub(crate) struct Leases {
    times: LeaseTimes,
}

impl Default for Leases {
    fn default() -> Self {
        Self {
            times: LeaseTimes::new(TREE, IDLE, |value| Stored::parse(value).map(Stored::ttl)),
        }
    }
}

impl Layer for Leases {
    const NAME: &str = "leases";
    type Request = Request;
    type Response = Response;

    fn run(&mut self, txn: &mut LayerTxn<'_>, request: Request) -> Result<Response, LayerError> {
        let mut response = Response::default();
        let Some(kind) = request.kind else {
            return Err(LayerError::refused(
                "the leader does not know this request for leases",
            ));
        };
        match kind {
            Kind::Grant(lease) => response.state = self.grant(txn, lease)?,
            Kind::Renew(id) => {
                let lease = living(txn, id)?;
                self.times.renew(txn, id)?;
                response.state = self.state(txn, id, lease)?;
            }
            Kind::Describe(id) => {
                response.state = self.state(txn, id, living(txn, id)?)?;
                response.state.keys = held_keys(txn, id)?;
            }
            Kind::Revoke(id) => {
                if stored(txn, id)?.is_some_and(|lease| !lease.is_disowned) {
                    response.revoked = self.end(txn, id)?;
                }
            }
            Kind::Expire(id) => {
                if let Some(lease) = stored(txn, id)?
                    && self.times.has_expired(txn, id, lease.ttl())
                {
                    self.end(txn, id)?;
                }
            }
            Kind::StoreIdleTimes(()) => self.times.store(txn)?,
            Kind::Disown(step) => response.next_id = disown(txn, step)?,
        }
        Ok(response)
    }

    fn succeed(&mut self, previous_term: Option<Term>) {
        self.times.succeed(previous_term);
    }

    fn lead(&mut self, term: Term, state: &ReadTxn, now: Duration) -> Result<(), LayerError> {
        self.times.lead(term, state, now)
    }

    fn is_behind(&self) -> bool {
        self.times.is_behind()
    }

    fn agenda(&self) -> Option<Agenda> {
        Some(Agenda::open_while(|state| {
            Ok(state.tree_info(TREE)?.is_some_and(|tree| tree.entries > 0))
        }))
    }

    fn chores(&mut self, state: &ReadTxn, now: Duration) -> Result<Vec<Request>, LayerError> {
        let due = self.times.due(state, now)?;
        let mut chores: Vec<Kind> = due.into_iter().map(Kind::Expire).collect();
        if self.times.must_store(state, now)? {
            chores.push(Kind::StoreIdleTimes(()));
        }
        Ok(chores
            .into_iter()
            .map(|kind| Request { kind: Some(kind) })
            .collect())
    }
}

impl Leases {
    fn grant(&mut self, txn: &mut LayerTxn<'_>, lease: Stored) -> Result<LeaseState, LayerError> {
        txn.require(Capability::Leases)?;
        if !TTL_MILLIS.contains(&lease.ttl_millis) {
            let text = format!(
                "a lease cannot live {} ms; give 1 s to 30 days",
                lease.ttl_millis
            );
            return Err(TxnError::invalid(reason::BAD_OPERATION, text).into());
        }
        let leases = txn.tree_info(TREE)?.map_or(0, |tree| tree.entries);
        if leases >= MAX_LEASES {
            let text = format!(
                "there are {MAX_LEASES} leases, which is the limit; revoke some, or share one \
                 among keys"
            );
            return Err(TxnError::invalid(reason::TOO_MANY_LEASES, text).into());
        }
        // A counter would repeat its numbers after a restore, and a former holder would renew
        // another's lease.
        let id = loop {
            let id = rand::random_range(1..1_u64 << 63);
            if stored(txn, id)?.is_none() {
                break id;
            }
        };
        txn.put(TREE, &id.to_be_bytes(), &lease.encode_to_vec())?;
        self.times.grant(txn, id)?;
        self.state(txn, id, lease)
    }

    fn state(
        &mut self,
        txn: &LayerTxn<'_>,
        id: u64,
        lease: Stored,
    ) -> Result<LeaseState, LayerError> {
        let remaining = self.times.remaining(txn, id, lease.ttl())?;
        Ok(LeaseState {
            lease_id: id,
            ttl_ms: lease.ttl_millis,
            remaining_ms: remaining.as_millis() as u64,
            keys: Vec::new(),
        })
    }

    fn end(&mut self, txn: &mut LayerTxn<'_>, id: u64) -> Result<RevokeLeaseResponse, LayerError> {
        let Some(lease) = stored(txn, id)? else {
            return Ok(RevokeLeaseResponse::default());
        };
        let full = txn.record_bytes_bound() + END_BYTES;
        let mut deleted_keys = 0;
        txn.frees_space();
        self.times.end(txn, id)?;
        for Binding {
            place,
            bound,
            holds,
        } in bindings(txn, id)?
        {
            let previous_bytes = if holds {
                txn.previous_bytes(&bound.tree, &bound.key)?
            } else {
                0
            };
            let work_bytes = txn.record_bytes_bound() + txn.hooked_bytes() + previous_bytes;
            if deleted_keys > 0 && work_bytes > full {
                let ending = Stored {
                    ttl_millis: 0,
                    ..lease
                };
                txn.put(TREE, &id.to_be_bytes(), &ending.encode_to_vec())?;
                return Ok(RevokeLeaseResponse {
                    revoked: true,
                    deleted_keys,
                });
            }
            if holds {
                let existed = txn.delete(&bound.tree, &bound.key)?;
                deleted_keys += u64::from(existed);
            }
            txn.delete(KEYS, &place)?;
        }
        txn.delete(TREE, &id.to_be_bytes())?;
        Ok(RevokeLeaseResponse {
            revoked: true,
            deleted_keys,
        })
    }
}

fn id_in(key: &[u8]) -> Result<u64, LayerError> {
    let id = <[u8; 8]>::try_from(key).map_err(|error| LayerError::unreadable(TREE, error))?;
    Ok(u64::from_be_bytes(id))
}

/// Returns the first id that is left for another step.
fn disown(txn: &mut LayerTxn<'_>, step: Disown) -> Result<Option<u64>, LayerError> {
    txn.may_take_long()?;
    txn.exempt_from_quota();
    let mut ids = Vec::new();
    if let Some(mut cursor) = txn.cursor(TREE)? {
        let mut found = cursor.seek(&step.from_id.to_be_bytes())?;
        while found && ids.len() <= DISOWNED_AT_ONCE {
            ids.push(id_in(cursor.key())?);
            found = cursor.next()?;
        }
    }
    for id in ids.iter().take(DISOWNED_AT_ONCE) {
        let key = id.to_be_bytes();
        let inherited = Stored::read(
            txn.get(TREE, &key)?
                .filter(|entry| entry.version.0 <= step.up_to_txn),
        )?;
        if let Some(mut lease) = inherited {
            lease.is_disowned = true;
            txn.put(TREE, &key, &lease.encode_to_vec())?;
        }
    }
    Ok(ids.get(DISOWNED_AT_ONCE).copied())
}

/// Binds the key that the transaction has just put.
pub(crate) fn bind(
    txn: &mut LayerTxn<'_>,
    PutLeased { put, lease_id: id }: &PutLeased,
) -> Result<(), LayerError> {
    let put = put.as_ref().expect("validated");
    living(txn, *id)?;
    let place = place_of(*id, &put.tree, &put.key);
    if txn.get(KEYS, &place)?.is_none() && count(txn, *id)? >= MAX_KEYS {
        for binding in bindings(txn, *id)? {
            if !binding.holds {
                txn.delete(KEYS, &binding.place)?;
            }
        }
        if count(txn, *id)? >= MAX_KEYS {
            let text = format!(
                "the lease {id} holds {MAX_KEYS} keys, which is the limit; use another; nothing \
                 was changed"
            );
            return Err(TxnError::invalid(reason::LEASE_FULL, text).into());
        }
    }
    let bound = Bound {
        tree: put.tree.clone(),
        key: put.key.clone(),
        version: txn.id().0,
    };
    txn.put(KEYS, &place, &bound.encode_to_vec())
}

pub(crate) fn unbind(txn: &mut LayerTxn<'_>, id: u64, put: &Put) -> Result<(), LayerError> {
    txn.delete(KEYS, &place_of(id, &put.tree, &put.key))?;
    Ok(())
}

fn place_of(id: u64, tree: &str, key: &[u8]) -> Vec<u8> {
    place(id, xxh3_128_with_seed(key, xxh3_64(tree.as_bytes())))
}

pub(crate) fn no_such_lease(id: u64) -> TxnError {
    let text = format!(
        "there is no lease {id}: it has expired, or was revoked; get a new one; nothing was changed"
    );
    TxnError::invalid(reason::NO_SUCH_LEASE, text)
}

fn stored(txn: &LayerTxn<'_>, id: u64) -> Result<Option<Stored>, LayerError> {
    Stored::read(txn.get(TREE, &id.to_be_bytes())?)
}

fn living(txn: &LayerTxn<'_>, id: u64) -> Result<Stored, LayerError> {
    stored(txn, id)?
        .filter(|lease| lease.is_living())
        .ok_or_else(|| no_such_lease(id).into())
}

fn place(id: u64, hash: u128) -> Vec<u8> {
    [&id.to_be_bytes()[..], &hash.to_be_bytes()].concat()
}

fn count(txn: &LayerTxn<'_>, id: u64) -> Result<u64, LayerError> {
    if !txn.tree_exists(KEYS)? {
        return Ok(0);
    }
    let first = place(id, 0);
    let last = place(id, u128::MAX);
    Ok(txn.count_range(KEYS, Included(&first), Included(&last))?)
}

struct Binding {
    place: Vec<u8>,
    bound: Bound,
    /// Whether the key still has the version that was bound.
    holds: bool,
}

/// The keys that a lease still holds, in order.
fn held_keys(txn: &LayerTxn<'_>, id: u64) -> Result<Vec<LeasedKey>, LayerError> {
    let mut keys = Vec::new();
    for Binding { bound, holds, .. } in bindings(txn, id)? {
        if holds {
            keys.push(LeasedKey {
                tree: bound.tree,
                key: bound.key,
            });
        }
    }
    keys.sort_by(|a, b| (&a.tree, &a.key).cmp(&(&b.tree, &b.key)));
    Ok(keys)
}

fn bindings(txn: &LayerTxn<'_>, id: u64) -> Result<Vec<Binding>, LayerError> {
    let mut all = Vec::new();
    let Some(mut cursor) = txn.cursor(KEYS)? else {
        return Ok(all);
    };
    let mut found = cursor.seek(&id.to_be_bytes())?;
    while found && cursor.key().starts_with(&id.to_be_bytes()) {
        if all.len() == 16 {
            txn.may_take_long()?;
        }
        let bound = Bound::decode(&cursor.value().to_vec()?[..])
            .map_err(|error| LayerError::unreadable(KEYS, error))?;
        // The tree may have been dropped, and created again with many values a key.
        let is_plain = txn
            .tree_info(&bound.tree)?
            .is_some_and(|tree| tree.kind == calamus_engine::TreeKind::Plain);
        let holds = is_plain
            && txn
                .get(&bound.tree, &bound.key)?
                .is_some_and(|entry| entry.version.0 == bound.version);
        all.push(Binding {
            place: cursor.key().to_vec(),
            bound,
            holds,
        });
        found = cursor.next()?;
    }
    Ok(all)
}
