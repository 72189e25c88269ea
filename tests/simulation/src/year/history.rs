//! Three retentions: of backups, of samples and of etcd's revisions. Each must keep all that is younger
//! than its time, and give up what is much older.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use calamus_client::{Client, Retention, Selection, Series};
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
use calamus_proto::v1::HealthResponse;
use tonic::Code;

use super::{any_channel, certificates, in_days, is_overdue};
use crate::databases::{PATIENCE, fail, insist};
use crate::trace::{self, require};

/// `keep_for` and `full_every` of the schedule.
const BACKUPS_KEPT: Duration = Duration::from_hours(30 * 24);
const CHAIN_LENGTH: Duration = Duration::from_hours(7 * 24);
/// Health allows two intervals. A backup that begins before the wall clocks have leapt has the date
/// of the evening before.
const OLDEST_NEW_BACKUP: Duration = Duration::from_hours(4 * 24);
const SAMPLES_KEPT: Duration = Duration::from_hours(60 * 24);
const REVISIONS_KEPT: Duration = Duration::from_hours(10 * 24);
const COLLECTION: &str = "weather";
const SERIES: &str = "rain";
const KEY: &str = "key";

pub fn node_flags() -> String {
    format!("--etcd-retention={}s", REVISIONS_KEPT.as_secs())
}

/// The time since 1970. All machines have the same clock.
fn date() -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.expect("the clock is right")
}

pub struct History {
    /// When the backups first had a restorable moment.
    first_backup: Option<Duration>,
    /// The dates of the samples that were still there at the last look.
    samples: Vec<Duration>,
    /// The same for revisions, with the date before each put.
    revisions: Vec<(i64, Duration)>,
}

impl History {
    pub async fn begin(client: &Client) -> History {
        let retention = Retention::forever()
            .samples(SAMPLES_KEPT)
            .rollups(SAMPLES_KEPT);
        let collection = client.series(COLLECTION);
        let set = async || collection.set_retention(retention).await;
        insist("set the retention", PATIENCE, set).await;
        History {
            first_backup: None,
            samples: Vec::new(),
            revisions: Vec::new(),
        }
    }

    pub async fn check_and_add(&mut self, client: &Client, health: &HealthResponse) {
        self.check_backups(health);
        self.add_sample(client).await;
        self.check_samples(client).await;
        self.add_revision().await;
        self.check_revisions().await;
    }

    fn check_backups(&mut self, health: &HealthResponse) {
        let restorable = &health.databases[0].restorable;
        let ranges = restorable.first().map_or(&[][..], |one| &one.ranges);
        // A listing beside an expiry may still find the beginning of an older chain.
        let ([range] | [_, range]) = ranges else {
            fail(format!("the backups have gaps: {restorable:?}"));
        };
        let oldest = Duration::from_micros(range.from_micros);
        let newest = Duration::from_micros(range.until_micros);
        let first = *self.first_backup.get_or_insert(oldest);
        let reach = date() - oldest;
        require!(
            reach >= BACKUPS_KEPT || oldest == first,
            "the backups reach back only {}",
            in_days(reach)
        );
        let reach = date() - Duration::from_micros(ranges[0].from_micros);
        require!(
            !is_overdue(reach, BACKUPS_KEPT + CHAIN_LENGTH),
            "the backups still reach back {}",
            in_days(reach)
        );
        let age = date() - newest;
        require!(
            age < OLDEST_NEW_BACKUP,
            "the newest backup is {} old, and health finds nothing",
            in_days(age)
        );
    }

    async fn add_sample(&mut self, client: &Client) {
        let time_ms = date().as_millis() as u64;
        let series = Series::named(SERIES).sample(time_ms.cast_signed(), 1.0);
        let collection = client.series(COLLECTION);
        let append = async || collection.append([series.clone()]).await;
        insist("append a sample", PATIENCE, append).await;
        self.samples.push(Duration::from_millis(time_ms));
    }

    async fn check_samples(&mut self, client: &Client) {
        let collection = client.series(COLLECTION);
        let query = async || collection.query(Selection::named(SERIES)).await;
        let answer = insist("query the samples", PATIENCE, query).await;
        let found = answer.iter().flat_map(|series| &series.samples);
        let found: Vec<_> = found
            .map(|(time_ms, _)| Duration::from_millis(time_ms.cast_unsigned()))
            .collect();
        require!(
            !found.is_empty() && self.samples.ends_with(&found),
            "the samples are {found:?}, and not the last of {:?}",
            self.samples
        );

        let removed = self.samples.len() - found.len();
        for sample in &self.samples[..removed] {
            let age = date() - *sample;
            require!(age >= SAMPLES_KEPT, "a sample went after {}", in_days(age));
        }
        trace::count("samples that expired", removed as u64);
        let age = date() - found[0];
        require!(
            !is_overdue(age, SAMPLES_KEPT),
            "a sample is {} old",
            in_days(age)
        );
        self.samples = found;
    }

    async fn add_revision(&mut self) {
        let began = date();
        let request = PutRequest {
            key: KEY.into(),
            ..PutRequest::default()
        };
        let put = async || {
            let mut client = KvClient::new(any_channel(&certificates::admin()));
            client.put(request.clone()).await
        };
        let answer = insist("put through etcd's API", PATIENCE, put).await;
        let header = answer.into_inner().header.expect("each answer has one");
        self.revisions.push((header.revision, began));
    }

    /// Looks at the oldest revisions, until one is still there.
    async fn check_revisions(&mut self) {
        loop {
            let (revision, written) = self.revisions[0];
            let read = async || is_readable(revision).await;
            let is_kept = insist("read an old revision", PATIENCE, read).await;
            let age = date() - written;
            if is_kept {
                require!(
                    !is_overdue(age, REVISIONS_KEPT),
                    "a revision is {} old",
                    in_days(age)
                );
                return;
            }
            require!(
                age >= REVISIONS_KEPT,
                "a revision went after {}",
                in_days(age)
            );
            trace::count("revisions that were compacted by age", 1);
            self.revisions.remove(0);
        }
    }
}

async fn is_readable(revision: i64) -> Result<bool, tonic::Status> {
    let request = RangeRequest {
        key: KEY.into(),
        revision,
        ..RangeRequest::default()
    };
    let mut client = KvClient::new(any_channel(&certificates::admin()));
    match client.range(request).await {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::OutOfRange => Ok(false),
        Err(status) => Err(status),
    }
}
