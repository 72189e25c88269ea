//! Sends one random sequence to a real etcd and to Calamus.
//!
//! Both must give the model's answers and events, field by field, and so each other's. Where they
//! may differ from the model is listed in [`crate::allowances`]. Each range is also asked for by
//! `RangeStream`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use calamus_harness::{LIMIT, Wait};
use futures::future::try_join_all;
use rand::RngExt;
use tonic::Code;
use tonic::transport::Channel;

use crate::allowances::Allowance;
use crate::api::range_request::{SortOrder, SortTarget};
use crate::api::{self, *};
use crate::generate::Generator;
use crate::model::{Expected, Store};
use crate::servers::Servers;
use crate::show::{brief, report_progress};
use crate::watch::{Judge, Ledger, Stream};

const MOST_WATCHERS: usize = 10;
/// How long to wait before a progress request is repeated.
const ASK_EVERY: Duration = Duration::from_millis(20);
/// Far from the ids that a server picks.
const FIRST_GIVEN_ID: i64 = 1_000_000;

/// One of the two servers.
struct Side {
    name: String,
    channel: Channel,
    stream: Stream,
    ledger: Ledger,
    judge: Judge,
}

struct Trial {
    sides: Vec<Side>,
    store: Store,
    generator: Generator,
    sent: u64,
}

pub async fn run(binary: Option<&Path>, seed: u64, requests: u64) -> anyhow::Result<()> {
    let (etcd, subject) = tokio::try_join!(Servers::start(None, 1), Servers::start(binary, 1))?;
    let sides = vec![Side::new(&etcd).await?, Side::new(&subject).await?];
    let mut trial = Trial {
        sides,
        store: Store::default(),
        generator: Generator::new(seed),
        sent: 0,
    };
    let result = trial.run(requests).await;
    subject.explain(result.with_context(|| format!("after {} requests", trial.sent)))?;
    println!(
        "{} requests, {} revisions",
        trial.sent,
        trial.store.revision()
    );
    for side in &trial.sides {
        print!(
            "{}\n{}{}",
            side.name, side.judge.counts, side.judge.allowances
        );
    }
    let omits_leases = trial.sides[1].judge.allowances.has_used(Allowance::NoLease);
    ensure!(
        binary.is_none() || !omits_leases,
        "Calamus has omitted leases, which the clients of etcd before 3.7 expect"
    );
    Ok(())
}

fn code_of(answer: &Answer) -> Code {
    match answer {
        Answer::Refused(refusal) => refusal.code,
        _ => Code::Ok,
    }
}

impl Side {
    async fn new(servers: &Servers) -> anyhow::Result<Side> {
        let name = servers.identify().await?;
        let channel = servers.channels().remove(0);
        let judge = Judge::default();
        Ok(Side {
            name,
            stream: Stream::open(channel.clone(), false),
            channel,
            ledger: Ledger::default(),
            judge,
        })
    }

    async fn send(&self, request: &Request) -> anyhow::Result<Answer> {
        let answer = async { anyhow::Ok(api::send(&self.channel, request).await??) };
        answer
            .await
            .with_context(|| format!("{} failed at {}", self.name, brief(request)))
    }

    /// Asks for a range by `RangeStream`, which must agree with `Range` unless it sorts or filters.
    async fn check_stream(
        &mut self,
        range: &RangeRequest,
        expected: &Expected,
    ) -> anyhow::Result<()> {
        let is_by_key = range.sort_target() == SortTarget::Key;
        let sorts = match range.sort_order() {
            // This sorts within each part, and servers differ in the size of their parts.
            SortOrder::None if !is_by_key => return Ok(()),
            SortOrder::None => false,
            SortOrder::Ascend => !is_by_key,
            SortOrder::Descend => true,
        };
        let bounds = [
            range.min_mod_revision,
            range.max_mod_revision,
            range.min_create_revision,
            range.max_create_revision,
        ];
        let filters = bounds != [0; 4];

        let request = Request::Range(range.clone());
        let answer = api::stream(&self.channel, range).await??;
        self.judge.counts.add("streamed ranges", 1);
        let is_malformed = code_of(&expected.answer) == Code::InvalidArgument;
        if is_malformed || !(sorts || filters) {
            return self.judge.allowances.check(&request, expected, answer);
        }
        ensure!(
            code_of(&answer) == Code::Unimplemented,
            "{} is not refused as unimplemented: {}",
            brief(&request),
            brief(&answer)
        );
        Ok(())
    }

    /// Checks the next response. Returns whether one came.
    async fn receive(&mut self, store: &Store, patience: Duration) -> anyhow::Result<bool> {
        let Some(response) = self.stream.next(patience).await else {
            return Ok(false);
        };
        let response = response.with_context(|| format!("{} ended the watch stream", self.name))?;
        self.ledger
            .receive(store, &mut self.judge, &response)
            .with_context(|| self.name.clone())?;
        if response.compact_revision != 0 {
            // As etcd's client does. Until then etcd counts the watcher as behind.
            self.stream.cancel(response.watch_id);
        }
        Ok(true)
    }

    async fn until(&mut self, store: &Store, done: impl Fn(&Ledger) -> bool) -> anyhow::Result<()> {
        while !done(&self.ledger) {
            let came = self.receive(store, LIMIT).await?;
            ensure!(
                came,
                "{} sent nothing for {LIMIT:?}: {}",
                self.name,
                self.ledger.debts(store)
            );
        }
        Ok(())
    }

    async fn watch(&mut self, store: &Store, request: &WatchCreateRequest) -> anyhow::Result<()> {
        self.ledger.create(store, request.clone(), true);
        self.stream.create(request.clone());
        self.until(store, Ledger::is_answered).await
    }

    async fn cancel(&mut self, store: &Store, id: i64) -> anyhow::Result<()> {
        self.until(store, |ledger| ledger.is_served(store, id))
            .await?;
        if self.ledger.cancel(id) {
            self.stream.cancel(id);
        }
        self.until(store, Ledger::is_answered).await
    }

    /// Asks once if no answer is due, so that a wrong one can show. Otherwise asks until it comes.
    async fn progress(&mut self, store: &Store) -> anyhow::Result<()> {
        let began = Instant::now();
        self.stream.ask_for_progress();
        while self.ledger.is_owed_progress(store) {
            ensure!(
                began.elapsed() < LIMIT,
                "{} reports no progress: {}",
                self.name,
                self.ledger.debts(store)
            );
            if !self.receive(store, ASK_EVERY).await? {
                self.stream.ask_for_progress();
            }
        }
        Ok(())
    }
}

impl Trial {
    async fn run(&mut self, requests: u64) -> anyhow::Result<()> {
        let mut reported = 0;
        while self.sent < requests {
            report_progress(&mut reported, self.sent);
            match self.generator.rng.random_range(0..10_000) {
                0..300 => self.change_watchers().await?,
                300..340 => {
                    self.sent += 1;
                    try_join_all(self.sides.iter_mut().map(|side| side.progress(&self.store)))
                        .await?;
                }
                340..350 => self.picked_lease().await?,
                350..356 => self.script().await?,
                356..358 => self.new_streams().await?,
                _ => {
                    let request = self.generator.request(&self.store);
                    self.request(&request).await?;
                }
            }
        }
        self.expiry().await?;
        self.request(&Request::Range(
            Span {
                key: "\0".into(),
                end: "\0".into(),
            }
            .range(),
        ))
        .await?;
        self.serve_watchers().await
    }

    async fn request(&mut self, request: &Request) -> anyhow::Result<()> {
        if matches!(request, Request::Compact(_)) {
            // A watcher that is behind may be cancelled, and then its events would go unchecked.
            self.serve_watchers().await?;
        }
        self.sent += 1;
        let answers = try_join_all(self.sides.iter().map(|side| side.send(request))).await?;
        let expected = self.store.apply(request);
        for (side, answer) in self.sides.iter_mut().zip(answers) {
            side.judge.counts.add(
                if matches!(answer, Answer::Refused(_)) {
                    "errors"
                } else {
                    "answers"
                },
                1,
            );
            side.judge
                .allowances
                .check(request, &expected, answer)
                .with_context(|| side.name.clone())?;
            if let Request::Range(range) = request {
                let checked = side.check_stream(range, &expected).await;
                checked.with_context(|| format!("{}, by RangeStream", side.name))?;
            }
            while side.receive(&self.store, Duration::ZERO).await? {}
        }
        Ok(())
    }

    async fn script(&mut self) -> anyhow::Result<()> {
        let requests = match self.generator.rng.random_range(0..3) {
            0 => self.generator.hot_run(),
            1 => self.generator.large_values(),
            _ => {
                let (fill, removal) = self.generator.bulk(&self.store);
                fill.into_iter().chain([removal]).collect()
            }
        };
        let everything = WatchCreateRequest {
            range_end: "\0".into(),
            prev_kv: true,
            fragment: true,
            ..Default::default()
        };
        self.watch(&everything).await?;
        for request in &requests {
            self.request(request).await?;
        }
        Ok(())
    }

    async fn serve_watchers(&mut self) -> anyhow::Result<()> {
        let store = &self.store;
        try_join_all(
            self.sides
                .iter_mut()
                .map(|side| side.until(store, |ledger| ledger.is_all_served(store))),
        )
        .await?;
        Ok(())
    }

    async fn new_streams(&mut self) -> anyhow::Result<()> {
        self.serve_watchers().await?;
        for side in &mut self.sides {
            (side.stream, side.ledger) =
                (Stream::open(side.channel.clone(), true), Ledger::default());
        }
        Ok(())
    }

    async fn watch(&mut self, request: &WatchCreateRequest) -> anyhow::Result<()> {
        self.sent += 1;
        try_join_all(
            self.sides
                .iter_mut()
                .map(|side| side.watch(&self.store, request)),
        )
        .await
        .map(drop)
    }

    /// Creates or cancels a watcher.
    async fn change_watchers(&mut self) -> anyhow::Result<()> {
        // When a watcher ends by compaction depends on timing. The sequence must not, so draws come
        // from a copy.
        let mut generator = Generator::new(self.generator.rng.random());
        let ids: BTreeSet<i64> = self
            .sides
            .iter()
            .flat_map(|side| side.ledger.ids())
            .collect();
        let ids: Vec<i64> = ids.into_iter().collect();
        let mut request = generator.watch(&self.store);
        let fresh = FIRST_GIVEN_ID + self.sent as i64;
        if ids.len() >= MOST_WATCHERS {
            self.sent += 1;
            let id = generator.pick(&ids);
            return try_join_all(
                self.sides
                    .iter_mut()
                    .map(|side| side.cancel(&self.store, id)),
            )
            .await
            .map(drop);
        }
        match generator.rng.random_range(0..20) {
            0..3 => request.watch_id = fresh,
            3 => (request.watch_id, request.start_revision) = (fresh, -1),
            // Neither server answers the cancellation of an unknown id.
            4 => self.sides.iter().for_each(|side| side.stream.cancel(fresh)),
            // An id that the server would pick soon, given twice. After a cancellation it is free
            // again.
            5 => {
                (request.watch_id, request.start_revision) = (self.sides[0].ledger.next_id + 1, 0);
                self.watch(&request).await?;
                if generator.one_in(2) {
                    let cancel = self
                        .sides
                        .iter_mut()
                        .map(|side| side.cancel(&self.store, request.watch_id));
                    try_join_all(cancel).await?;
                }
            }
            _ => {}
        }
        self.watch(&request).await
    }

    /// A lease whose id the server picks, perhaps with a time below the minimum. The ids differ, so
    /// it goes at once.
    async fn picked_lease(&mut self) -> anyhow::Result<()> {
        let ttl = self.generator.pick(&[-1, 0, 1, 2, 60]);
        self.sent += 2;
        for side in &mut self.sides {
            let answer = side
                .send(&Request::Grant(LeaseGrantRequest { id: 0, ttl }))
                .await?;
            let Answer::Grant(LeaseGrantResponse { id: id @ 1.., .. }) = answer else {
                bail!("{} picked no positive lease id: {answer:?}", side.name);
            };
            let grant = Request::Grant(LeaseGrantRequest { id, ttl });
            side.judge
                .allowances
                .check(&grant, &self.store.apply(&grant), answer)
                .with_context(|| side.name.clone())?;
            self.store.apply(&Request::Revoke(id));
            // It may have expired already.
            side.send(&Request::Revoke(id)).await?;
        }
        Ok(())
    }

    /// A lease that ends by itself, and takes its keys along in one revision.
    async fn expiry(&mut self) -> anyhow::Result<()> {
        let id = 4242;
        let ttl = 4;
        let began = Instant::now();
        let Span { key, end } = Span::prefix(b"expiring/");
        self.watch(&WatchCreateRequest {
            key,
            range_end: end,
            prev_kv: true,
            ..Default::default()
        })
        .await?;
        self.request(&Request::Grant(LeaseGrantRequest { id, ttl }))
            .await?;
        let puts = ["expiring/b", "expiring/a"].map(|key| {
            Op::RequestPut(PutRequest {
                lease: id,
                ..put(key, "v")
            })
        });
        self.request(&Request::Txn(all_of(puts))).await?;
        let gone = async |side: &Side| {
            let wait = Wait::until(format!("a lease expires in {}", side.name)).every_ms(50);
            while matches!(side.send(&Request::Range(get("expiring/a"))).await?, Answer::Range(found) if found.count > 0)
            {
                wait.pause().await?;
            }
            ensure!(
                began.elapsed().as_secs() >= ttl as u64,
                "{} ended a lease after {:?}",
                side.name,
                began.elapsed()
            );
            Ok(())
        };
        try_join_all(self.sides.iter().map(gone)).await?;
        self.store.apply(&Request::Revoke(id));
        self.request(&Request::Leases).await
    }
}
