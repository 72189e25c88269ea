//! Grants, renewals and expiry. [`LeaseTimes`] says why each lease ends, and no living one early.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use calamus_proto::etcd::etcdserverpb::{
    AlarmType, LeaseGrantRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use calamus_replication::layer::{LayerError, LeaseTimes};

use super::Revoke;
use super::counts::LeaderCounts;
use super::writer::Writer;
use crate::error::Refusal;
use crate::store::{IDLE, LEASES};

/// In seconds, as etcd has them by default.
const LEAST_TTL: i64 = 2;
const MOST_TTL: i64 = 9_000_000_000;

type Lease = LeaseTimeToLiveResponse;

/// The times of all leases.
pub(super) fn times() -> LeaseTimes {
    LeaseTimes::new(LEASES, IDLE, |value| {
        let seconds = value
            .try_into()
            .map_err(|error| LayerError::unreadable(LEASES, error))?;
        Ok(duration(i64::from_be_bytes(seconds)))
    })
}

fn duration(seconds: i64) -> Duration {
    Duration::from_secs(seconds.unsigned_abs())
}

pub(super) fn grant(
    writer: &mut Writer<'_, '_>,
    clock: &mut LeaseTimes,
    LeaseGrantRequest { ttl, mut id }: LeaseGrantRequest,
) -> Result<Lease, LayerError> {
    if ttl > MOST_TTL {
        return Err(Refusal::TTL_TOO_LARGE.into());
    }
    if writer.state.has_alarm(AlarmType::Nospace) {
        return Err(Refusal::NO_SPACE.into());
    }
    if id == 0 {
        id = rand::random_range(1..=i64::MAX);
    }
    if writer.view().lease(id)?.is_some() {
        return Err(Refusal::LEASE_EXISTS.into());
    }
    let ttl = store(writer, clock, id, ttl)?;
    if writer.state.format == 0 {
        writer.state.store(writer.txn)?;
    }
    Ok(Lease {
        id,
        ttl,
        granted_ttl: ttl,
        ..Lease::default()
    })
}

/// Writes a lease and starts its time. Returns its time to live.
pub(super) fn store(
    writer: &mut Writer<'_, '_>,
    clock: &mut LeaseTimes,
    id: i64,
    ttl: i64,
) -> Result<i64, LayerError> {
    let ttl = ttl.clamp(LEAST_TTL, MOST_TTL);
    writer
        .txn
        .put(LEASES, &id.to_be_bytes(), &ttl.to_be_bytes())?;
    clock.grant(writer.txn, id.cast_unsigned())?;
    Ok(ttl)
}

pub(super) fn revoke(
    writer: &mut Writer<'_, '_>,
    clock: &mut LeaseTimes,
    Revoke { id, keys }: Revoke,
) -> Result<(), LayerError> {
    if let Some(checked) = keys {
        let held = writer.view().leased_keys(id, usize::MAX)?;
        if Revoke::hash(&held) != checked {
            return Err(Refusal::LEASE_CHANGED.into());
        }
    }
    let existed = writer.txn.delete(LEASES, &id.to_be_bytes())?;
    if !existed {
        return Err(Refusal::LEASE_NOT_FOUND.into());
    }
    writer.txn.frees_space();
    clock.end(writer.txn, id.cast_unsigned())?;
    writer.delete_leased(id)
}

pub(super) fn expire(
    writer: &mut Writer<'_, '_>,
    clock: &mut LeaseTimes,
    id: i64,
    counts: &LeaderCounts,
) -> Result<(), LayerError> {
    let Some(ttl) = writer.view().lease(id)? else {
        return Ok(());
    };
    let may_write = writer.state.deferred.is_empty() && writer.state.check_usable().is_ok();
    if !may_write {
        // It is due again later.
        return Ok(());
    }
    if clock.has_expired(writer.txn, id.cast_unsigned(), duration(ttl)) {
        revoke(writer, clock, Revoke { id, keys: None })?;
        counts.expired_leases.fetch_add(1, Relaxed);
    }
    Ok(())
}

/// The time to live of a lease. It is not reported as ended while its keys can still be read.
fn ttl_of(writer: &Writer<'_, '_>, id: i64) -> Result<Option<i64>, LayerError> {
    if writer.state.importing.is_some() {
        return Err(Refusal::IMPORTING.into());
    }
    let deferred = &writer.state.deferred;
    if deferred.iter().any(|delete| delete.lease == Some(id)) {
        return Err(Refusal::DELETING.into());
    }
    writer.view().lease(id)
}

pub(super) fn renew(
    writer: &mut Writer<'_, '_>,
    clock: &mut LeaseTimes,
    id: i64,
) -> Result<Option<Lease>, LayerError> {
    let Some(ttl) = ttl_of(writer, id)? else {
        return Ok(None);
    };
    clock.renew(writer.txn, id.cast_unsigned())?;
    Ok(Some(Lease {
        id,
        ttl,
        granted_ttl: ttl,
        ..Lease::default()
    }))
}

pub(super) fn describe(
    writer: &Writer<'_, '_>,
    clock: &mut LeaseTimes,
    LeaseTimeToLiveRequest { id, keys }: LeaseTimeToLiveRequest,
) -> Result<Option<Lease>, LayerError> {
    let Some(granted_ttl) = ttl_of(writer, id)? else {
        return Ok(None);
    };
    if keys && !writer.state.deferred.is_empty() {
        return Err(Refusal::DELETING.into());
    }
    let most_keys = if keys { usize::MAX } else { 0 };
    let keys = writer.view().leased_keys(id, most_keys)?;
    let ttl = clock
        .remaining(writer.txn, id.cast_unsigned(), duration(granted_ttl))?
        .as_secs()
        .cast_signed();
    Ok(Some(Lease {
        header: None,
        id,
        ttl,
        granted_ttl,
        keys,
    }))
}

/// All leases, the one that expires first at the front.
pub(super) fn list(
    writer: &Writer<'_, '_>,
    clock: &mut LeaseTimes,
) -> Result<Vec<i64>, LayerError> {
    let mut all = Vec::new();
    for (id, ttl) in writer.view().leases()? {
        let remaining = clock.remaining(writer.txn, id.cast_unsigned(), duration(ttl))?;
        all.push((id, remaining));
    }
    all.sort_by_key(|(_, remaining)| *remaining);
    Ok(all.into_iter().map(|(id, _)| id).collect())
}
