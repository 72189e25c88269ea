//! Creates, updates and deletes objects by compare and swap, and compacts.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::cache::Objects;
use super::{PREFIX, Size, WRITERS, World};
use crate::api::compare::{CompareTarget, TargetUnion};
use crate::api::*;
use crate::show::brief;

const COMPACT_EVERY: Duration = Duration::from_secs(2);
/// In seconds. No lease ends during a trial.
const LEASE_TTL: i64 = 100_000;

/// Writes objects that no other writer touches. Returns them as they must be at the end.
pub async fn write(
    world: Arc<World>,
    number: u64,
    seed: u64,
    size: Size,
) -> anyhow::Result<Objects> {
    let mut rng = StdRng::seed_from_u64(seed ^ number << 32);
    let answer = world
        .ask(
            0,
            &Request::Grant(LeaseGrantRequest {
                id: 0,
                ttl: LEASE_TTL,
            }),
        )
        .await?;
    let Answer::Grant(LeaseGrantResponse { id: lease, .. }) = answer else {
        bail!("a grant gave {answer:?}")
    };
    let name = |object: u64| Bytes::from(format!("{PREFIX}space-{}/pod-{object}", object % 23));
    let keys: Vec<Bytes> = (number..size.objects)
        .step_by(WRITERS as usize)
        .map(name)
        .collect();
    let mut objects = Objects::new();
    for turn in 0..keys.len() * (1 + size.changes as usize) {
        let key = keys
            .get(turn)
            .unwrap_or_else(|| &keys[rng.random_range(0..keys.len())]);
        let old = objects.remove(key);
        let mut value = vec![
            b'.';
            if rng.random_ratio(1, 20) {
                5000
            } else {
                rng.random_range(200..800)
            }
        ];
        rng.fill(&mut value[..8]);
        let new = PutRequest {
            lease: if rng.random_ratio(1, 10) { lease } else { 0 },
            ..put(key.clone(), value)
        };
        let new = (old.is_none() || !rng.random_ratio(1, 10)).then_some(new);
        let node = rng.random_range(0..world.channels.len());
        let now = change(&world, node, key, old, new).await?;
        if rng.random_ratio(1, 10) {
            let read = read(&world, node + 1, key).await?;
            ensure!(
                read == now,
                "a read gave {} after {} was written",
                brief(&read),
                brief(&now)
            );
        }
        objects.extend(now.map(|now| (key.clone(), now)));
        world.writes.fetch_add(1, Ordering::Relaxed);
    }
    Ok(objects)
}

async fn read(world: &World, node: usize, key: &Bytes) -> anyhow::Result<Option<KeyValue>> {
    match world
        .ask(
            node,
            &Request::Range(RangeRequest {
                limit: 1,
                ..get(key.clone())
            }),
        )
        .await?
    {
        Answer::Range(mut range) => Ok(range.kvs.pop()),
        other => bail!("a read gave {other:?}"),
    }
}

/// Replaces `old` by `new`, where `None` is no object. Returns the object as it is then.
pub async fn change(
    world: &World,
    node: usize,
    key: &Bytes,
    old: Option<KeyValue>,
    new: Option<PutRequest>,
) -> anyhow::Result<Option<KeyValue>> {
    let delete = || Op::RequestDeleteRange(Span::new(key, &Bytes::new()).delete());
    let request = Request::Txn(TxnRequest {
        compare: vec![written_at(
            key,
            old.as_ref().map_or(0, |old| old.mod_revision),
        )],
        success: ops([new.clone().map_or_else(delete, Op::RequestPut)]),
        failure: ops(old.iter().map(|_| Op::RequestRange(get(key.clone())))),
    });
    world.count(
        if new.is_none() {
            "deletions"
        } else {
            old.as_ref().map_or("creations", |_| "updates")
        },
        1,
    );
    let made = |revision: i64| {
        let (version, create_revision) = old
            .as_ref()
            .map_or((1, revision), |old| (old.version + 1, old.create_revision));
        let PutRequest {
            key, value, lease, ..
        } = new.clone()?;
        Some(KeyValue {
            key,
            create_revision,
            mod_revision: revision,
            version,
            value,
            lease,
        })
    };
    match send(&world.channels[node], &request).await? {
        Ok(Answer::Txn(txn)) if txn.succeeded => return Ok(made(revision_of(txn.header))),
        Ok(other) => bail!("{} gave {}", brief(&request), brief(&other)),
        Err(_) => world.count("writes repeated after an error", 1),
    }
    // The compare lets only one of the attempts through.
    let answer = world.ask(node + 1, &request).await?;
    ensure!(
        matches!(answer, Answer::Txn(_)),
        "{} gave {}",
        brief(&request),
        brief(&answer)
    );
    let now = read(world, node + 1, key).await?;
    let expected = made(now.as_ref().map_or(0, |now| now.mod_revision));
    ensure!(
        now == expected,
        "a repeated write left {} instead of {}",
        brief(&now),
        brief(&expected)
    );
    Ok(now)
}

/// At each turn, notes the revision in a key and compacts to that of the turn before.
pub async fn compact(world: &World) -> anyhow::Result<()> {
    let key = Bytes::from_static(b"compact_rev_key");
    let mut version = 0;
    let mut revision = 0;
    let mut written = world.written.subscribe();
    while tokio::time::timeout(COMPACT_EVERY, written.wait_for(|written| *written))
        .await
        .is_err()
    {
        let target = CompareTarget::Version.into();
        let target_union = Some(TargetUnion::Version(version));
        let claim = TxnRequest {
            compare: vec![Compare {
                key: key.clone(),
                target,
                target_union,
                ..Compare::default()
            }],
            success: ops([Op::RequestPut(put(key.clone(), revision.to_string()))]),
            failure: ops([Op::RequestRange(get(key.clone()))]),
        };
        // If the compare fails, an earlier attempt has succeeded.
        let answer = world.ask(version as usize, &Request::Txn(claim)).await?;
        let Answer::Txn(claimed) = answer else {
            bail!("the claim of a compaction gave {answer:?}")
        };
        version += 1;
        if revision > 0 {
            world.compactable.store(revision, Ordering::SeqCst);
            let request = Request::Compact(CompactionRequest {
                revision,
                physical: false,
            });
            let answer = world.ask(version as usize, &request).await?;
            let done = matches!(answer, Answer::Compact(_))
                || answer == Answer::Refused(Refusal::compacted());
            ensure!(done, "a compaction gave {answer:?}");
            world.compacted.send_replace(revision);
            world.count("compactions", 1);
        }
        revision = revision_of(claimed.header);
    }
    Ok(())
}
