//! Sends random requests to three nodes while leaders are killed, and checks answers and events
//! against the model.
//!
//! Requests go in rounds: one request of any kind, perhaps with marked transactions and reads at
//! the same time. If an answer is lost, a *fence* is written after the kill. What is not committed
//! before the fence never will be, so the revisions below it show what ran: a marked transaction
//! leaves its number in the key [`MARK`], and any other revision belongs to the one unmarked
//! request. Every later answer and event tests that conclusion, so a write that does run after its
//! fence fails the trial.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use calamus_harness::LIMIT;
use futures::future::try_join_all;
use rand::RngExt;
use tonic::transport::Channel;

use crate::api::{self, *};
use crate::generate::Generator;
use crate::history::{Done, replay};
use crate::model::Store;
use crate::servers::{Servers, insist};
use crate::show::{brief, report_progress};
use crate::watch::{Judge, Ledger, Stream};

const NODES: usize = 3;
const STREAMS: usize = 4;
const WATCHERS_A_STREAM: usize = 4;
const MARK: Bytes = Bytes::from_static(b"mark");
const ASK_EVERY: Duration = Duration::from_millis(20);

/// A client with watchers. It resumes them on another node when its stream ends.
struct Client {
    node: usize,
    /// `None` while it is away.
    stream: Option<Stream>,
    ledger: Ledger,
}

struct Trial {
    servers: Servers,
    channels: Vec<Channel>,
    /// The killed node, and the number of requests at which it restarts.
    down: Option<(usize, u64)>,
    /// The newest revision that each node has shown in a read since it started.
    shown: [i64; NODES],
    clients: Vec<Client>,
    store: Store,
    generator: Generator,
    judge: Judge,
    sent: u64,
    /// How long the last removal of thousands of keys took. A kill falls within that time.
    removal_time: Duration,
    /// The writes that lost their answers since the last kill, to explain a failure.
    losses: Vec<String>,
}

pub async fn run(
    binary: Option<&Path>,
    seed: u64,
    requests: u64,
    kill_every: u32,
) -> anyhow::Result<()> {
    let servers = Servers::start(binary, NODES).await?;
    let name = servers.identify().await?;
    let mut trial = Trial {
        channels: servers.channels(),
        servers,
        down: None,
        shown: [0; NODES],
        clients: (0..STREAMS)
            .map(|node| Client {
                node,
                stream: None,
                ledger: Ledger::default(),
            })
            .collect(),
        store: Store::default(),
        generator: if binary.is_some() {
            Generator::new(seed)
        } else {
            Generator::new(seed).sparing_etcd()
        },
        judge: Judge::default(),
        sent: 0,
        removal_time: Duration::from_millis(30),
        losses: Vec::new(),
    };
    let result = trial.run(requests, kill_every).await;
    if result.is_err() {
        trial.print_revisions().await;
    }
    let kills = trial.judge.counts.get("leaders killed");
    let losses = trial.losses.join("\n");
    let context = || {
        format!(
            "after {} requests and {kills} kills; lost answers:\n{losses}",
            trial.sent
        )
    };
    trial.servers.explain(result.with_context(context))?;
    println!(
        "{name}: {} requests, {} revisions, equal replicas",
        trial.sent,
        trial.store.revision()
    );
    print!("{}{}", trial.judge.counts, trial.judge.allowances);
    Ok(())
}

impl Trial {
    async fn run(&mut self, requests: u64, kill_every: u32) -> anyhow::Result<()> {
        let mut next_kill = u64::from(kill_every) / 2;
        let mut episodes = 0;
        let mut reported = 0;
        // This one measures how long a large removal takes.
        self.bulk(false).await?;
        while self.sent < requests {
            report_progress(&mut reported, self.sent);
            if self.sent >= next_kill {
                // Kills fall in turn into a large removal, a single request, another removal, and a
                // crowd.
                match episodes % 4 {
                    0 | 2 => self.bulk(true).await?,
                    kind => self.ordinary(kind == 3, true).await?,
                }
                episodes += 1;
                next_kill = self.sent
                    + u64::from(
                        self.generator
                            .rng
                            .random_range(kill_every / 2..=kill_every * 3 / 2),
                    );
            }
            match self.generator.rng.random_range(0..10_000) {
                0..400 => self.change_watchers().await?,
                400..700 => self.ordinary(true, false).await?,
                700..720 => self.serve_watchers().await?,
                720..725 => self.bulk(false).await?,
                725..727 => {
                    let script = if self.generator.one_in(2) {
                        self.generator.hot_run()
                    } else {
                        self.generator.large_values()
                    };
                    self.each(script).await?;
                }
                _ => self.ordinary(false, false).await?,
            }
        }
        self.restart()?;
        self.one(Request::Range(
            Span {
                key: "\0".into(),
                end: "\0".into(),
            }
            .range(),
        ))
        .await?;
        self.serve_watchers().await?;
        self.clients.clear();
        self.servers.compare_replicas(self.store.revision()).await
    }

    /// Shows whether a failure comes from nodes that have diverged.
    async fn print_revisions(&self) {
        for (node, channel) in self.channels.iter().enumerate() {
            if let Ok(Ok(Answer::Range(range))) =
                api::send(channel, &Request::Range(get(MARK))).await
            {
                eprintln!("node {node} is at revision {}", revision_of(range.header));
            }
        }
    }

    fn restart(&mut self) -> anyhow::Result<()> {
        self.down
            .take()
            .map_or(Ok(()), |(node, _)| self.servers.restart(node))
    }

    fn running(&self) -> Vec<usize> {
        (0..NODES)
            .filter(|node| self.down.is_none_or(|(down, _)| down != *node))
            .collect()
    }

    async fn ask(&self, request: &Request) -> anyhow::Result<Answer> {
        let channels: Vec<_> = self
            .running()
            .into_iter()
            .map(|node| self.channels[node].clone())
            .collect();
        insist(&channels, request).await
    }

    async fn one(&mut self, request: Request) -> anyhow::Result<()> {
        self.round(vec![request], None, false).await
    }

    async fn each(&mut self, requests: Vec<Request>) -> anyhow::Result<()> {
        for request in requests {
            self.one(request).await?;
        }
        Ok(())
    }

    /// Adds marked transactions and reads. The mark is the place in the round.
    fn crowd(&mut self, round: &mut Vec<Request>) {
        for _ in 0..self.generator.rng.random_range(2..12) {
            let mark = Op::RequestPut(put(MARK, round.len().to_string()));
            round.push(Request::Txn(all_of([
                mark,
                Op::RequestTxn(self.generator.calm_txn(&self.store, &MARK)),
            ])));
            round.push(Request::Range(self.generator.calm_range(&self.store)));
        }
    }

    async fn ordinary(&mut self, crowded: bool, kill: bool) -> anyhow::Result<()> {
        let mut round = Vec::new();
        if crowded {
            self.crowd(&mut round);
        } else {
            round.push(self.generator.request(&self.store));
        }
        self.round(
            round,
            kill.then_some(Duration::from_millis(if crowded { 8 } else { 2 })),
            false,
        )
        .await
    }

    /// Writes thousands of keys, and removes them in one request while others read and perhaps
    /// write.
    async fn bulk(&mut self, kill: bool) -> anyhow::Result<()> {
        let (fill, removal) = self.generator.bulk(&self.store);
        self.each(fill).await?;
        if matches!(removal, Request::Revoke(id) if !self.store.leases().contains(&id)) {
            // The grant was lost. A refusal has no revision, so it cannot be placed among other
            // requests.
            return Ok(());
        }
        let Span { key, end } = Span::prefix(b"bulk/");
        let request = WatchCreateRequest {
            key,
            range_end: end,
            prev_kv: true,
            ..Default::default()
        };
        let client = self.generator.rng.random_range(0..STREAMS);
        self.watch(
            client,
            WatchCreateRequest {
                start_revision: self.store.revision(),
                ..request
            },
            false,
        );

        let mut round = vec![removal];
        round.extend((0..12).map(|_| Request::Range(self.generator.bulk_range())));
        if self.generator.one_in(2) {
            self.crowd(&mut round);
        }
        self.judge.counts.add(
            if kill {
                "large removals with a kill"
            } else {
                "large removals without a kill"
            },
            1,
        );
        self.round(round, kill.then_some(self.removal_time), true)
            .await?;
        // After a kill, what is left must be whole.
        self.one(Request::Range(Span::prefix(b"bulk/").range()))
            .await?;
        self.one(Request::Delete(Span::prefix(b"bulk/").delete()))
            .await
    }

    /// Sends requests at the same time, and checks them. Kills the leader at some moment within
    /// `kill_within`. With `large`, the first request is a large removal, and the others start at
    /// random moments while it runs.
    async fn round(
        &mut self,
        requests: Vec<Request>,
        kill_within: Option<Duration>,
        large: bool,
    ) -> anyhow::Result<()> {
        if kill_within.is_some() || self.down.is_some_and(|(_, until)| self.sent >= until) {
            self.restart()?;
        }
        let mut kill = None;
        if let Some(within) = kill_within {
            self.losses.clear();
            kill = Some((
                self.servers.leader_of_all().await?,
                within.mul_f64(self.generator.rng.random()),
            ));
        }
        self.sent += requests.len() as u64;
        let running = self.running();
        let nodes: Vec<usize> = requests
            .iter()
            .map(|_| self.generator.pick(&running))
            .collect();
        let spread = if large {
            self.removal_time
        } else {
            Duration::ZERO
        };
        let calls = requests
            .iter()
            .zip(&nodes)
            .enumerate()
            .map(|(place, (request, node))| {
                let delay = spread.mul_f64(self.generator.rng.random());
                let channel = &self.channels[*node];
                async move {
                    if place > 0 && large {
                        tokio::time::sleep(delay).await;
                    }
                    let began = Instant::now();
                    anyhow::Ok((api::send(channel, request).await?, began.elapsed()))
                }
            });
        let killer = async {
            if let Some((leader, delay)) = kill {
                tokio::time::sleep(delay).await;
                self.servers.kill(leader);
            }
        };
        let (outcomes, ()) = tokio::join!(try_join_all(calls.collect::<Vec<_>>()), killer);
        let outcomes = outcomes?;
        match &outcomes[0] {
            (Ok(_), took) if large && kill.is_none() => self.removal_time = *took,
            (Err(_), _) if large => self
                .judge
                .counts
                .add("large removals that lost their answer", 1),
            _ => {}
        }

        let mut done = Vec::new();
        let mut lost = Vec::new();
        let shown = self.shown;
        for (place, ((request, node), (answer, _))) in
            requests.into_iter().zip(nodes).zip(outcomes).enumerate()
        {
            let answer = match answer {
                Ok(answer) => answer,
                Err(status) if may_write(&request) => {
                    let sent = self.sent;
                    let revision = self.store.revision();
                    self.losses.push(format!(
                        "request {sent} at revision {revision}, {}: {}",
                        status.message(),
                        brief(&request)
                    ));
                    lost.push((place, request));
                    continue;
                }
                Err(_) => continue,
            };
            let one = Done::answered(request, answer);
            if let (Request::Range(_), Some(revision)) = (&one.request, one.revision) {
                ensure!(
                    revision >= shown[node],
                    "node {node} went back from {} in {}",
                    shown[node],
                    brief(&one)
                );
                self.shown[node] = self.shown[node].max(revision);
            }
            done.push(one);
        }
        if let Some((leader, _)) = kill {
            self.judge.counts.add("leaders killed", 1);
            self.down = Some((leader, self.sent + self.generator.rng.random_range(0..200)));
            self.shown[leader] = 0;
        }
        if !lost.is_empty() {
            self.resolve(&mut done, lost).await?;
        }
        replay(&mut self.store, &mut self.judge.allowances, done)?;
        for client in 0..STREAMS {
            while self.receive(client, Duration::ZERO).await? {}
        }
        Ok(())
    }

    /// Finds out which of the requests without an answer have run, and adds them and the fence to
    /// `done`.
    async fn resolve(
        &mut self,
        done: &mut Vec<Done>,
        mut lost: Vec<(usize, Request)>,
    ) -> anyhow::Result<()> {
        let unknown = lost.len();
        let key = Bytes::from(format!("fence/{}", self.sent));
        let write = put(key.clone(), "");
        let read = get(key.clone());
        let once = TxnRequest {
            compare: vec![written_at(&key, 0)],
            ..all_of([Op::RequestPut(write.clone())])
        };
        self.ask(&Request::Txn(once)).await?;
        let fence = self
            .read(read)
            .await?
            .context("the fence is missing")?
            .mod_revision;

        let before = done.len();
        for revision in self.store.revision() + 1..fence {
            let changes = |one: &Done| one.answer.as_ref().is_some_and(Answer::shows_a_change);
            if done
                .iter()
                .any(|one| one.revision == Some(revision) && changes(one))
            {
                continue;
            }
            let mark = self
                .read(RangeRequest {
                    revision,
                    ..get(MARK)
                })
                .await?;
            let place = match mark.filter(|mark| mark.mod_revision == revision) {
                Some(mark) => str::from_utf8(&mark.value)?.parse()?,
                None if done
                    .iter()
                    .any(|one| matches!(one.request, Request::Revoke(_))) =>
                {
                    continue;
                }
                None => 0,
            };
            let found = lost.iter().position(|(lost, _)| *lost == place);
            let (_, request) = lost
                .remove(found.with_context(|| format!("no request explains revision {revision}"))?);
            done.push(Done {
                request,
                answer: None,
                revision: Some(revision),
            });
        }
        for (_, request) in lost {
            if self.ran_without_a_revision(&request).await? {
                // It sorts behind the other requests of the round, which may have deleted the keys
                // of a lease.
                let revision = matches!(request, Request::Revoke(_)).then_some(fence - 1);
                let answer = revision.map(|revision| {
                    Answer::Revoke(LeaseRevokeResponse {
                        header: header(revision),
                    })
                });
                done.push(Done {
                    request,
                    answer,
                    revision,
                });
            }
        }
        self.judge
            .counts
            .add("lost answers of writes that ran", done.len() - before);
        self.judge.counts.add(
            "lost answers of writes that changed nothing",
            unknown - (done.len() - before),
        );
        done.push(Done {
            request: Request::Put(write),
            answer: None,
            revision: Some(fence),
        });
        Ok(())
    }

    async fn read(&self, request: RangeRequest) -> anyhow::Result<Option<KeyValue>> {
        match self.ask(&Request::Range(request)).await? {
            Answer::Range(mut range) => Ok(range.kvs.pop()),
            other => bail!("a read after a lost answer gave {other:?}"),
        }
    }

    async fn ran_without_a_revision(&self, request: &Request) -> anyhow::Result<bool> {
        let exists = async |id| {
            let answer = self
                .ask(&Request::TimeToLive(LeaseTimeToLiveRequest {
                    id,
                    keys: false,
                }))
                .await?;
            anyhow::Ok(matches!(answer, Answer::TimeToLive(lease) if lease.ttl > 0))
        };
        Ok(match request {
            Request::Grant(grant) => {
                !self.store.leases().contains(&grant.id) && exists(grant.id).await?
            }
            Request::Revoke(id) => self.store.leases().contains(id) && !exists(*id).await?,
            Request::Compact(compact) => {
                let below = Request::Range(RangeRequest {
                    revision: compact.revision - 1,
                    ..get(MARK)
                });
                self.ask(&below).await? == Answer::Refused(Refusal::compacted())
            }
            _ => false,
        })
    }
}

fn may_write(request: &Request) -> bool {
    !matches!(
        request,
        Request::Range(_) | Request::KeepAlive(_) | Request::TimeToLive(_) | Request::Leases
    )
}

/// The watchers.
impl Trial {
    /// Resumes the watchers of a client that is away, on another node than before.
    fn connect(&mut self, client: usize) {
        if self.clients[client].stream.is_none() {
            let others: Vec<_> = self
                .running()
                .into_iter()
                .filter(|node| *node != self.clients[client].node)
                .collect();
            let node = self.generator.pick(&others);
            let stream = Some(Stream::open(
                self.channels[node].clone(),
                self.generator.one_in(2),
            ));
            let old = std::mem::replace(
                &mut self.clients[client],
                Client {
                    node,
                    stream,
                    ledger: Ledger::default(),
                },
            );
            for request in old.ledger.resumptions() {
                self.judge.counts.add("watchers resumed", 1);
                self.watch(client, request, false);
            }
        }
    }

    fn watch(&mut self, client: usize, request: WatchCreateRequest, current: bool) {
        self.connect(client);
        let Client { stream, ledger, .. } = &mut self.clients[client];
        ledger.create(&self.store, request.clone(), current);
        stream
            .iter()
            .for_each(|stream| stream.create(request.clone()));
    }

    /// Checks a client's next response. Returns whether one came.
    async fn receive(&mut self, client: usize, patience: Duration) -> anyhow::Result<bool> {
        let Client {
            node,
            stream: slot,
            ledger,
        } = &mut self.clients[client];
        let Some(stream) = slot else { return Ok(false) };
        match stream.next(patience).await {
            None => return Ok(false),
            Some(Ok(response)) => {
                ledger
                    .receive(&self.store, &mut self.judge, &response)
                    .with_context(|| format!("node {node}"))?;
                if response.compact_revision != 0 {
                    stream.cancel(response.watch_id);
                }
            }
            Some(Err(status)) if is_unknown(&status) => *slot = None,
            Some(Err(status)) => bail!("node {node} ended a watch stream with {status}"),
        }
        Ok(true)
    }

    async fn change_watchers(&mut self) -> anyhow::Result<()> {
        self.sent += 1;
        let client = self.generator.rng.random_range(0..STREAMS);
        self.connect(client);
        let Client {
            node,
            stream: slot,
            ledger,
        } = &mut self.clients[client];
        let (Some(stream), ids) = (&*slot, ledger.ids()) else {
            return Ok(());
        };
        match self.generator.rng.random_range(0..10) {
            0 => *slot = None,
            1..4 => stream.ask_for_progress(),
            _ if ids.len() >= WATCHERS_A_STREAM => {
                // etcd may send events after the answer to a cancellation, so only a served watcher
                // is cancelled.
                let id = self.generator.pick(&ids);
                if ledger.is_served(&self.store, id) && ledger.cancel(id) {
                    stream.cancel(id);
                    let began = Instant::now();
                    while self.clients[client].stream.is_some()
                        && !self.clients[client].ledger.is_answered()
                    {
                        ensure!(
                            began.elapsed() < LIMIT,
                            "{}",
                            self.clients[client].ledger.debts(&self.store)
                        );
                        self.receive(client, ASK_EVERY).await?;
                    }
                }
            }
            _ => {
                // After a linearizable read, the node must know of every revision and compaction so
                // far.
                let read = Request::Range(get(MARK));
                let channel = &self.channels[*node];
                let current = self.generator.one_in(2) && api::send(channel, &read).await?.is_ok();
                let request = self.generator.watch(&self.store);
                self.watch(client, request, current);
            }
        }
        Ok(())
    }

    /// Waits until every watcher has all its events, and every stream its progress.
    async fn serve_watchers(&mut self) -> anyhow::Result<()> {
        let began = Instant::now();
        for client in 0..STREAMS {
            loop {
                self.connect(client);
                let Client {
                    node,
                    stream,
                    ledger,
                } = &self.clients[client];
                if ledger.is_all_served(&self.store) {
                    if !ledger.is_owed_progress(&self.store) {
                        break;
                    }
                    stream.iter().for_each(Stream::ask_for_progress);
                }
                ensure!(
                    began.elapsed() < LIMIT,
                    "node {node} leaves watchers waiting: {}",
                    ledger.debts(&self.store)
                );
                self.receive(client, ASK_EVERY).await?;
            }
        }
        Ok(())
    }
}
