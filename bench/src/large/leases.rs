//! Kills the leader of a cluster that has very many of etcd's leases, each with a key.
//!
//! Those leases last for a day, and all their keys must remain. Each round adds short leases just
//! before the kill. The *renewed* ones must not end at all. The *abandoned* ones must end, but not
//! before their time. The round lasts until they have, which is longer than a renewed lease would
//! live by itself.

use std::ops::{Range, RangeInclusive};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use calamus_harness::LIMIT;
use calamus_harness::etcd::wire;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{LeaseKeepAliveRequest, WatchCreateRequest};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::Status;
use tonic::transport::Channel;

use super::LargeArgs;
use super::member::Goal;
use crate::cases::Case;
use crate::etcd::Watch;
use crate::etcd_api::server::Server;
use crate::report::{Combine, Figures};
use crate::workload::{key, values};

const LEASES: u64 = 1_000_000;
const PREFIX: &str = "leased-";
const VALUE_BYTES: usize = 16;
const RENEWED: u64 = 500;
/// In seconds.
const RENEWED_TTL: i64 = 5;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// There is one abandoned lease with each of these times to live, in seconds.
const ABANDONED_TTLS: [i64; 5] = [8, 7, 6, 5, 4];
const PUT_INTERVAL: Duration = Duration::from_millis(5);

pub async fn run(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    ensure!(args.nodes >= 3, "a failover needs --nodes 3 or more");
    let count = args.scale.of(LEASES);
    let mut servers = Vec::new();
    for binary in args.systems(binary) {
        let server = Server::start(binary, dir, args.nodes.into()).await?;
        let began = Instant::now();
        server.grant(count as usize).await?;
        attach_keys(&server, 0..count).await?;
        let took = began.elapsed();
        println!("{} has {count} leases after {took:.1?}", server.name());
        servers.push(server);
    }

    let mut case = Case::new(format!("{count} leases"), args.rounds);
    for server in &mut servers {
        case.add(server.name(), server);
    }
    case.run(async |server, round| {
        let first_short = count + round * (RENEWED + ABANDONED_TTLS.len() as u64);
        let figures = fail_over(server, first_short).await?;
        server.verify_count(PREFIX, count).await?;
        Ok(figures)
    })
    .await?;
    servers[0].compare_digests().await
}

/// The leases of the keys with these numbers.
fn ids(numbers: &Range<u64>) -> RangeInclusive<i64> {
    numbers.start as i64 + 1..=numbers.end as i64
}

async fn attach_keys(server: &Server, numbers: Range<u64>) -> Result<()> {
    let values = values(VALUE_BYTES);
    server.fill(PREFIX, numbers, &values, u64::MAX).await?;
    Ok(())
}

async fn fail_over(server: &mut Server, first_short: u64) -> Result<Figures> {
    let leader = server.leader().await?;
    let survivor = &server.nodes()[(leader + 1) % server.nodes().len()];
    let channel = server.connect_to(survivor).await?;
    let goal = Goal::newest(server, &key(PREFIX, 0)).await?;
    let mut short = ShortLeases::grant(server, &channel, first_short).await?;
    let renewed = short.renewed.clone();

    let killed = Instant::now();
    server.node_mut(leader).kill();
    let mut acknowledged = Vec::new();
    let latest_end = tokio::select! {
        ended = tokio::time::timeout(LIMIT, short.await_ends()) => {
            ended.context("an abandoned lease has not ended")??
        }
        Err(error) = keep_renewing(&channel, &renewed) => return Err(error),
        never = keep_putting(&channel, &mut acknowledged) => never,
    };
    let resumed = *acknowledged.first().context("no write has succeeded")?;
    acknowledged.push(Instant::now());
    let pauses = acknowledged.windows(2).map(|pair| pair[1] - pair[0]);

    server.restart(leader)?;
    let restart_seconds = goal.seconds_for_voter(server.node_mut(leader)).await?;

    let millis = |time: Duration| time.as_secs_f64() * 1000.0;
    let mut figures = Figures::from([("ms until writes resume", millis(resumed - killed))]);
    for (name, time) in [
        ("the same, at worst", resumed - killed),
        (
            "ms of the longest later pause",
            pauses.max().unwrap_or_default(),
        ),
        ("ms by which a lease has ended late, at worst", latest_end),
    ] {
        figures.add_as(Combine::Most, name, millis(time));
    }
    figures.add("seconds of the old leader's restart", restart_seconds);
    Ok(figures)
}

struct ShortLeases {
    /// The numbers of the keys of the renewed leases.
    renewed: Range<u64>,
    /// The number of each abandoned lease's key, and the earliest time at which it may end.
    abandoned: Vec<(u64, Instant)>,
    /// It sees the deletes of all their keys.
    watch: Watch,
}

impl ShortLeases {
    async fn grant(server: &Server, survivor: &Channel, first: u64) -> Result<ShortLeases> {
        let renewed = first..first + RENEWED;
        let all = first..renewed.end + ABANDONED_TTLS.len() as u64;
        server.grant_for(RENEWED_TTL, ids(&renewed)).await?;
        let mut abandoned = Vec::new();
        for (number, ttl) in (renewed.end..).zip(ABANDONED_TTLS) {
            let deadline = Instant::now() + Duration::from_secs(ttl as u64);
            server.grant_for(ttl, ids(&(number..number + 1))).await?;
            abandoned.push((number, deadline));
        }
        attach_keys(server, all.clone()).await?;

        let watcher = WatchCreateRequest {
            key: key(PREFIX, all.start),
            range_end: key(PREFIX, all.end),
            start_revision: server.size().await?.revision + 1,
            ..WatchCreateRequest::default()
        };
        let watch = Watch::open(survivor.clone(), vec![watcher]).await?;
        renew(survivor, &renewed).await?;
        Ok(ShortLeases {
            renewed,
            abandoned,
            watch,
        })
    }

    /// Waits until the abandoned leases have ended. Returns the longest time that one has outlived
    /// its deadline.
    async fn await_ends(&mut self) -> Result<Duration> {
        let mut latest = Duration::ZERO;
        while !self.abandoned.is_empty() {
            for event in self.watch.next().await?.events {
                let now = Instant::now();
                let deleted = event.kv.context("an event has no key")?.key;
                let mut keys = self
                    .abandoned
                    .iter()
                    .map(|(number, _)| key(PREFIX, *number));
                let Some(place) = keys.position(|key| key == deleted) else {
                    bail!("the lease of {deleted:?} has ended, although it was being renewed");
                };
                let (_, deadline) = self.abandoned.swap_remove(place);
                ensure!(
                    now >= deadline,
                    "a lease has ended {:?} early",
                    deadline - now
                );
                latest = latest.max(now - deadline);
            }
        }
        Ok(latest)
    }
}

/// Renews each lease once. Fails with a [`Status`] if the member cannot do that now.
async fn renew(channel: &Channel, numbers: &Range<u64>) -> Result<()> {
    let requests = stream::iter(ids(numbers)).map(|id| LeaseKeepAliveRequest { id });
    let mut leases = LeaseClient::new(channel.clone());
    let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
    while let Some(response) = responses.try_next().await? {
        ensure!(
            response.ttl > 0,
            "lease {} has ended, although it was being renewed",
            response.id
        );
    }
    Ok(())
}

/// As etcd's clients do, it opens another stream if one fails.
async fn keep_renewing(channel: &Channel, numbers: &Range<u64>) -> Result<!> {
    let mut pace = tokio::time::interval(RENEWAL_INTERVAL);
    loop {
        pace.tick().await;
        if let Err(error) = renew(channel, numbers).await {
            ensure!(error.is::<Status>(), error);
            eprintln!("renewals have failed: {error}");
        }
    }
}

/// Notes the time of each acknowledgement. No put waits for the one before, because a member may hold
/// one for seconds that it has sent to the dead leader.
async fn keep_putting(channel: &Channel, acknowledged: &mut Vec<Instant>) -> ! {
    let mut pace = tokio::time::interval(PUT_INTERVAL);
    let mut puts = FuturesUnordered::new();
    loop {
        tokio::select! {
            _ = pace.tick() => puts.push(wire::put(channel.clone(), "probe".into(), "value".into())),
            Some(answer) = puts.next() => {
                if answer.is_ok() {
                    acknowledged.push(Instant::now());
                }
            }
        }
    }
}
