//! Random requests. They look at the model, so that most of them hit keys, revisions and leases
//! that exist.
//!
//! No transaction puts a key and also deletes it by a range without an end, or from a later nested
//! transaction. etcd overlooks those collisions, against its own rule.

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::api::compare::{CompareTarget, TargetUnion};
use crate::api::*;
use crate::model::{MAX_TTL, Store, Writes};

const PREFIXES: [&[u8]; 7] = [b"a", b"a/", b"b\0", b"b\xff", b"\0", b"\xff", b"k/"];
const LETTERS: [u8; 5] = [0, 1, b'a', 0xfe, 0xff];
const HOT: &[u8] = b"a/hot";
const BULK: &[u8] = b"bulk/";
/// Long enough that no lease ends by itself, in seconds.
const LONG_TTL: i64 = 100_000;
const LEASES: [i64; 10] = [
    1,
    2,
    3,
    255,
    256,
    0xff00,
    1 << 32,
    i64::MAX,
    i64::MAX - 1,
    -5,
];
const BULK_LEASE: i64 = 77;

pub struct Generator {
    pub rng: StdRng,
    /// Whether to make only requests that succeed in any state.
    calm: bool,
    leases: &'static [i64],
    revisions_in_txn: bool,
}

impl Generator {
    pub fn new(seed: u64) -> Generator {
        Generator {
            rng: StdRng::seed_from_u64(seed),
            calm: false,
            leases: &LEASES,
            revisions_in_txn: true,
        }
    }

    /// Leaves out what made the members of etcd 3.4 diverge. They forget a negative lease id at a
    /// restart, and only the member that was asked fails a transaction for the revision of a range.
    pub fn sparing_etcd(self) -> Generator {
        Generator {
            leases: &LEASES[..LEASES.len() - 1],
            revisions_in_txn: false,
            ..self
        }
    }

    pub fn one_in(&mut self, count: u32) -> bool {
        self.rng.random_ratio(1, count)
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())].clone()
    }

    /// A request of any kind.
    pub fn request(&mut self, store: &Store) -> Request {
        match self.rng.random_range(0..1000) {
            0..300 => Request::Put(self.put(store)),
            300..570 => Request::Range(self.range(store)),
            570..630 => Request::Delete(self.delete()),
            630..880 => Request::Txn(self.txn(store, 0, &mut Writes::default())),
            880..905 => self.bad(store),
            905..911 => Request::Compact(self.compact(store)),
            911..935 => {
                let ttl = self.pick(&[LONG_TTL, LONG_TTL, LONG_TTL + 7, MAX_TTL, MAX_TTL + 1]);
                Request::Grant(LeaseGrantRequest {
                    id: self.pick(self.leases),
                    ttl,
                })
            }
            935..947 => Request::Revoke(self.any_lease()),
            947..965 => Request::KeepAlive(self.any_lease()),
            965..990 => Request::TimeToLive(LeaseTimeToLiveRequest {
                id: self.any_lease(),
                keys: !self.one_in(4),
            }),
            _ => Request::Leases,
        }
    }

    /// A transaction that succeeds in any state, and keeps clear of the key `mark`.
    pub fn calm_txn(&mut self, store: &Store, mark: &Bytes) -> TxnRequest {
        self.calm = true;
        let txn = self.txn(
            store,
            1,
            &mut Writes {
                puts: vec![mark.clone()],
                deletes: Vec::new(),
            },
        );
        self.calm = false;
        txn
    }

    /// A range that succeeds in any state.
    pub fn calm_range(&mut self, store: &Store) -> RangeRequest {
        RangeRequest {
            revision: 0,
            serializable: self.one_in(2),
            ..self.range(store)
        }
    }

    /// A look at the keys of [`Generator::bulk`].
    pub fn bulk_range(&mut self) -> RangeRequest {
        let count_only = self.one_in(2);
        let serializable = self.one_in(2);
        RangeRequest {
            count_only,
            serializable,
            limit: 20,
            sort_order: self.pick(&[0, 2]),
            ..Span::prefix(BULK).range()
        }
    }

    /// Hundreds of versions of one key.
    pub fn hot_run(&mut self) -> Vec<Request> {
        (0..self.rng.random_range(200..500))
            .map(|_| Request::Put(put(HOT, self.value())))
            .collect()
    }

    /// A revision whose events, with their previous values, need fragments.
    pub fn large_values(&mut self) -> Vec<Request> {
        let puts = (0..4).map(|number| {
            Request::Put(put(format!("large/{number}"), vec![b'0' + number; 700_000]))
        });
        puts.chain([Request::Delete(Span::prefix(b"large/").delete())])
            .collect()
    }

    /// Requests that write thousands of keys, and one request that deletes them all.
    pub fn bulk(&mut self, store: &Store) -> (Vec<Request>, Request) {
        let by_lease = self.one_in(3);
        let lease = if by_lease || self.one_in(3) {
            BULK_LEASE
        } else {
            0
        };
        let mut fill = vec![Request::Grant(LeaseGrantRequest {
            id: BULK_LEASE,
            ttl: LONG_TTL,
        })];
        let numbers: Vec<u32> = (0..self.pick(&[500, 501, 1001, 2000, 2500, 3000, 4321])).collect();
        let one = |number: &u32| {
            Op::RequestPut(PutRequest {
                lease,
                ..put([BULK, &number.to_be_bytes()].concat(), "b")
            })
        };
        fill.extend(
            numbers
                .chunks(128)
                .map(|chunk| Request::Txn(all_of(chunk.iter().map(one)))),
        );

        let delete = DeleteRangeRequest {
            prev_kv: self.one_in(2),
            ..Span::prefix(BULK).delete()
        };
        let removal = if by_lease {
            Request::Revoke(BULK_LEASE)
        } else if self.one_in(2) {
            Request::Delete(delete)
        } else {
            let mut list = vec![
                Op::RequestPut(put("a", self.value())),
                Op::RequestRange(self.bulk_range()),
            ];
            if self.one_in(2) {
                let part = Span::prefix(&[BULK, &[0, 0, 1]].concat());
                list.push(Op::RequestDeleteRange(part.delete()));
            }
            let delete = Op::RequestDeleteRange(delete);
            list.push(if self.one_in(2) {
                Op::RequestTxn(all_of([delete]))
            } else {
                delete
            });
            list.extend([
                Op::RequestRange(self.bulk_range()),
                Op::RequestPut(put("k/", self.value())),
            ]);
            list.push(Op::RequestRange(self.calm_range(store)));
            Request::Txn(all_of(list))
        };
        (fill, removal)
    }

    /// A watch without an id, from now, the past, the compacted or the future.
    pub fn watch(&mut self, store: &Store) -> WatchCreateRequest {
        let Span { key, end } = match self.rng.random_range(0..12) {
            0 => Span::prefix(b""),
            1 => Span::prefix(BULK),
            _ => self.span(),
        };
        let start_revision = match self.rng.random_range(0..10) {
            0..3 => 0,
            3 => store.revision() + self.rng.random_range(1..60),
            _ => self.revision(store),
        };
        let filters = self
            .pick(&[&[][..], &[], &[], &[], &[0], &[1], &[0, 1]])
            .to_vec();
        let prev_kv = self.one_in(2);
        let progress_notify = self.one_in(3);
        let fragment = self.one_in(3);
        WatchCreateRequest {
            key,
            range_end: end,
            start_revision,
            progress_notify,
            filters,
            prev_kv,
            watch_id: 0,
            fragment,
        }
    }

    fn key(&mut self) -> Bytes {
        if self.one_in(10) {
            return HOT.into();
        }
        let mut key = self.pick(&PREFIXES).to_vec();
        if self.one_in(200) {
            key.extend([self.pick(&[0, b'a']); 900]);
        } else {
            key.extend((0..self.pick(&[0, 1, 1, 2, 2, 2])).map(|_| self.pick(&LETTERS)));
        }
        key.into()
    }

    fn span(&mut self) -> Span {
        let key = self.key();
        match self.rng.random_range(0..20) {
            0..7 => Span {
                key,
                end: Bytes::new(),
            },
            7..11 => Span::prefix(self.pick(&PREFIXES)),
            11..14 => Span::prefix(&key),
            14..17 => Span {
                key,
                end: self.key(),
            },
            17 => Span {
                end: [&key[..], &[0]].concat().into(),
                key,
            },
            18 => Span {
                key,
                end: Bytes::from_static(b"\0"),
            },
            _ => Span {
                key: Bytes::from_static(b"\0"),
                end: Bytes::from_static(b"\0"),
            },
        }
    }

    fn value(&mut self) -> Bytes {
        let length = if self.one_in(100) {
            self.rng.random_range(1500..12_000)
        } else {
            self.pick(&[0, 1, 1, 2, 20, 600])
        };
        let mut value = vec![self.pick(&LETTERS); length];
        value
            .iter_mut()
            .take(3)
            .for_each(|byte| *byte = self.pick(&LETTERS));
        value.into()
    }

    /// A positive revision, often at an edge.
    fn revision(&mut self, store: &Store) -> i64 {
        let oldest = store.compacted().max(1);
        let newest = store.revision();
        let revision = match self.rng.random_range(0..12) {
            0..3 => oldest + self.pick(&[-1, 0, 0, 0, 1]),
            3..5 => newest + self.pick(&[-1, 0, 0, 1]),
            5 => self.rng.random_range(1..=newest),
            _ => self.rng.random_range(oldest..=newest),
        };
        revision.max(1)
    }

    fn any_lease(&mut self) -> i64 {
        if self.one_in(20) {
            0
        } else {
            self.pick(self.leases)
        }
    }

    fn range(&mut self, store: &Store) -> RangeRequest {
        let mut range = self.span().range();
        if !self.calm && self.one_in(3) {
            range.revision = if self.one_in(30) {
                -1
            } else {
                self.revision(store)
            };
        }
        if self.one_in(2) {
            range.limit = self.pick(&[1, 1, 2, 3, 5, 10, 30, -1, i64::MAX - 1]);
        }
        if self.one_in(3) {
            (range.sort_order, range.sort_target) =
                (self.rng.random_range(0..3), self.rng.random_range(0..5));
        }
        let RangeRequest {
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
            ..
        } = &mut range;
        for bound in [
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
        ] {
            if self.one_in(12) {
                *bound = self.revision(store);
            }
        }
        // A node that is behind may judge a given revision differently, so only the newest is read
        // locally.
        range.serializable = range.revision == 0 && self.one_in(5);
        RangeRequest {
            keys_only: self.one_in(5),
            count_only: self.one_in(8),
            ..range
        }
    }

    fn put(&mut self, store: &Store) -> PutRequest {
        let mut put = PutRequest {
            prev_kv: self.one_in(2),
            ..put(self.key(), self.value())
        };
        if self.calm {
            return put;
        }
        let leases = store.leases();
        if self.one_in(40) {
            put.lease = self.any_lease();
        } else if self.one_in(4) && !leases.is_empty() {
            put.lease = self.pick(&leases);
        }
        if store.pair(&put.key).is_some() || self.one_in(4) {
            if self.one_in(10) {
                (put.ignore_value, put.value) = (true, Bytes::new());
            }
            if self.one_in(10) {
                (put.ignore_lease, put.lease) = (true, 0);
            }
        }
        put
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        // Most deletes are small, so that the store stays filled.
        let span = match self.rng.random_range(0..12) {
            0 => self.span(),
            1..4 => Span::prefix(&[self.pick(&PREFIXES), &[self.pick(&LETTERS)]].concat()),
            _ => Span {
                key: self.key(),
                end: Bytes::new(),
            },
        };
        DeleteRangeRequest {
            prev_kv: self.one_in(2),
            ..span.delete()
        }
    }

    fn compact(&mut self, store: &Store) -> CompactionRequest {
        let mut revision = self.revision(store).max(2);
        if self.one_in(2) {
            // Servers have gone wrong at the revision of a delete.
            let delete = store
                .events(revision, i64::MAX)
                .find(|event| event.r#type() == EventType::Delete);
            revision = delete
                .and_then(|event| event.kv.as_ref())
                .map_or(revision, |pair| pair.mod_revision);
        }
        CompactionRequest {
            revision,
            physical: self.one_in(4),
        }
    }

    fn compare(&mut self, store: &Store) -> Compare {
        let span = if self.one_in(4) {
            self.span()
        } else {
            Span {
                key: self.key(),
                end: Bytes::new(),
            }
        };
        let pair = store
            .pairs(&span, i64::MAX)
            .next()
            .cloned()
            .unwrap_or_default();
        let off = self.pick(&[0, 0, 0, 1, -1]);
        let (target, operand) = match self.rng.random_range(0..5) {
            0 => (
                CompareTarget::Version,
                TargetUnion::Version(pair.version + off),
            ),
            1 => (
                CompareTarget::Create,
                TargetUnion::CreateRevision(pair.create_revision + off),
            ),
            2 => (
                CompareTarget::Mod,
                TargetUnion::ModRevision(pair.mod_revision + off),
            ),
            3 => (
                CompareTarget::Value,
                TargetUnion::Value(if off == 0 { pair.value } else { self.value() }),
            ),
            _ => (
                CompareTarget::Lease,
                TargetUnion::Lease(pair.lease.saturating_add(off)),
            ),
        };
        let target = if self.one_in(30) {
            self.rng.random_range(0..5)
        } else {
            target.into()
        };
        let result = self.pick(&[0, 0, 0, 1, 2, 3]);
        let target_union = (!self.one_in(30)).then_some(operand);
        Compare {
            result,
            target,
            key: span.key,
            range_end: span.end,
            target_union,
        }
    }

    /// `taken` holds what the enclosing branches write, and gains what this transaction may write.
    fn txn(&mut self, store: &Store, depth: u32, taken: &mut Writes) -> TxnRequest {
        let compare = (0..self.pick(&[0, 1, 1, 1, 2, 3]))
            .map(|_| self.compare(store))
            .collect();
        let mut otherwise = taken.clone();
        let success = self.branch(store, depth, taken);
        let failure = self.branch(store, depth, &mut otherwise);
        taken.add(otherwise);
        TxnRequest {
            compare,
            success,
            failure,
        }
    }

    fn branch(&mut self, store: &Store, depth: u32, taken: &mut Writes) -> Vec<RequestOp> {
        let mut list = Vec::new();
        for _ in 0..self.pick(&[0, 1, 1, 2, 3, 5]) {
            match self.rng.random_range(0..10) {
                0..4 => {
                    let put = self.put(store);
                    if taken.allows_put(&put.key) {
                        taken.puts.push(put.key.clone());
                        list.push(Op::RequestPut(put));
                    }
                }
                4 => {
                    let delete = self.delete();
                    let span = Span::new(&delete.key, &delete.range_end);
                    if taken.allows_delete(&span) {
                        taken.deletes.push(span);
                        list.push(Op::RequestDeleteRange(delete));
                    }
                }
                5 if depth < 3 => list.push(Op::RequestTxn(self.txn(store, depth + 1, taken))),
                // A look at what this transaction has written.
                6 if !taken.puts.is_empty() => {
                    list.push(Op::RequestRange(get(self.pick(&taken.puts))))
                }
                _ if self.revisions_in_txn => list.push(Op::RequestRange(self.range(store))),
                _ => list.push(Op::RequestRange(self.calm_range(store))),
            }
        }
        ops(list)
    }

    /// A request that is wrong in itself, or just within a limit.
    fn bad(&mut self, store: &Store) -> Request {
        let key = self.key();
        let write = Op::RequestPut(put(key.clone(), "bad"));
        let reads = |count| (0..count).map(|_| Op::RequestRange(get("none")));
        let nested = |op: Op| Op::RequestTxn(all_of([op]));
        let delete = Op::RequestDeleteRange(
            Span {
                end: [&key[..], b"z"].concat().into(),
                key: key.clone(),
            }
            .delete(),
        );
        let edge = self.pick(&[0, 1]);
        let op = match self.rng.random_range(0..15) {
            0 => Op::RequestRange(RangeRequest {
                key: Bytes::new(),
                ..self.range(store)
            }),
            1 => Op::RequestPut(put("", "v")),
            2 => Op::RequestDeleteRange(DeleteRangeRequest {
                key: Bytes::new(),
                ..self.delete()
            }),
            3 => Op::RequestPut(PutRequest {
                ignore_value: true,
                ..put(key, "v")
            }),
            4 => Op::RequestPut(PutRequest {
                ignore_lease: true,
                lease: 1,
                ..put(key, "v")
            }),
            5 => Op::RequestTxn(TxnRequest {
                compare: vec![Compare::default()],
                ..all_of([write])
            }),
            6 => Op::RequestTxn(TxnRequest {
                failure: vec![RequestOp::default()],
                ..all_of([write])
            }),
            7 => Op::RequestTxn(all_of(reads(128 + edge))),
            8 => Op::RequestTxn(all_of(
                reads(99).chain([Op::RequestTxn(all_of(reads(28 + edge)))]),
            )),
            9 => Op::RequestTxn(TxnRequest {
                compare: vec![written_at(&key, 0); 128 + edge],
                ..TxnRequest::default()
            }),
            10 => Op::RequestTxn(all_of([
                write.clone(),
                if edge == 0 { write } else { nested(write) },
            ])),
            11 => Op::RequestTxn(all_of([nested(write.clone()), nested(write)])),
            12 => Op::RequestTxn(all_of(self.pick(&[
                [write.clone(), delete.clone()],
                [delete.clone(), write.clone()],
                [nested(write.clone()), delete.clone()],
                [write.clone(), nested(delete.clone())],
                [nested(delete), nested(write)],
            ]))),
            13 if self.one_in(10) => return Request::Put(put(key, vec![0; 1_600_000])),
            // An old etcd would run a transaction around this, so it stands alone.
            _ => {
                return Request::Range(RangeRequest {
                    sort_order: 7,
                    ..get(key)
                });
            }
        };
        match (self.rng.random_range(0..4), op) {
            (0, op) => Request::Txn(all_of([op])),
            (1, op) => Request::Txn(TxnRequest {
                failure: ops([op]),
                ..TxnRequest::default()
            }),
            (_, Op::RequestRange(range)) => Request::Range(range),
            (_, Op::RequestPut(put)) => Request::Put(put),
            (_, Op::RequestDeleteRange(delete)) => Request::Delete(delete),
            (_, Op::RequestTxn(txn)) => Request::Txn(txn),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_seed_gives_one_sequence_that_meets_every_error() {
        let run = |seed| {
            let mut generator = Generator::new(seed);
            let mut store = Store::default();
            let step = |_| {
                let request = generator.request(&store);
                store.apply(&request).answer
            };
            (0..10_000).map(step).collect::<Vec<_>>()
        };
        let answers = run(1);
        assert!(answers == run(1));
        let text = |answer: &Answer| {
            if let Answer::Refused(refusal) = answer {
                Some(refusal.text.clone())
            } else {
                None
            }
        };
        let texts: Vec<_> = answers.iter().filter_map(text).collect();
        assert!(
            texts.len() < answers.len() / 5,
            "{} requests were refused",
            texts.len()
        );
        let distinct: BTreeSet<_> = texts.iter().collect();
        assert_eq!(distinct.len(), 13, "{distinct:#?}");
    }
}
