//! A run with `--year`: three nodes with TLS, users and a backup schedule serve a light load for a year.
//!
//! Idle nodes wake up many times a second, so a year of that would take days. The run therefore
//! simulates a few seconds of each day, and skips the rest while all machines are idle. A node would
//! take such a leap for a pause of its process, and not count it. The fail point [`LEAPS_COUNTED`] makes
//! it count, which is right here, because that time has passed on all machines.
//!
//! Each day, the cluster must become healthy by itself. One node runs for the whole year, and the
//! others crash now and then.
//!
//! | file | job |
//! | --- | --- |
//! | `application` | a client that keeps its session, its lease and its watch for the whole year |
//! | `lifetimes` | keys, leases, sessions and dropped databases end in time, and never early |
//! | `history` | backups, samples and etcd's revisions reach back as far as they should |
//! | `growth` | the files stop growing |
//! | `certificates` | the operator renews them when health says so, and replaces the authority |

mod application;
mod certificates;
mod growth;
mod history;
mod lifetimes;

use std::time::Duration;

use calamus_client::{Client, Credentials, Options};
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::{HealthLevel, HealthRequest, HealthResponse};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use self::application::Application;
use self::certificates::Certificates;
use self::growth::Growth;
use self::history::History;
use self::lifetimes::Lifetimes;
use crate::cluster::{Cluster, cluster};
use crate::databases::{PATIENCE, fail, insist};
use crate::plan::{Plan, one_of, time_between};
use crate::{kernel, run, trace};

const LEAPS_COUNTED: &str = "clock.leaps_counted";
const DAY: Duration = Duration::from_hours(24);
const DAYS: u32 = 366;
/// A backup that a crash has interrupted is repeated after a minute.
const HEALING_LIMIT: Duration = Duration::from_secs(170);
/// The work of one day takes less than this.
const DAY_LIMIT: Duration = Duration::from_secs(600);
const MEAN_DAYS_BETWEEN_CRASHES: u32 = 30;

/// Whether something with this lifetime should have ended by `age`. The nodes lose a part of their
/// count in each crash and election, and the run looks only once a day.
fn is_overdue(age: Duration, lifetime: Duration) -> bool {
    age > 2 * lifetime + 10 * DAY
}

fn in_days(time: Duration) -> String {
    format!("{:.1} days", time.div_duration_f64(DAY))
}

fn plan() -> Plan {
    let flags = format!("{} {}", certificates::node_flags(), history::node_flags());
    Plan {
        flags: flags.leak(),
        has_databases: true,
        schedule: Some(concat!(env!("CARGO_MANIFEST_DIR"), "/schedules/year.toml")),
        ..Plan::calm()
    }
}

pub async fn run(planted: String) {
    let mut certificates = Certificates::issue();
    let plan = plan();
    trace::note(format_args!("{plan:?}"));
    Cluster::found(plan, format!("{LEAPS_COUNTED},{planted}")).await;
    let admin = connect(certificates::admin()).await;
    let mut application = Application::begin(&admin).await;
    let mut lifetimes = Lifetimes::default();
    let mut history = History::begin(&admin).await;
    let mut growth = Growth::default();

    for day in 1..=DAYS {
        skip_the_night().await;
        trace::note(format_args!("PHASE day {day}"));
        let work = async {
            if rand::random_ratio(1, MEAN_DAYS_BETWEEN_CRASHES) {
                crash_a_node();
            }
            application.work().await;
            lifetimes.check_and_add(&admin, day).await;
            let health = wait_until_healthy().await;
            history.check_and_add(&admin, &health).await;
            certificates.check_and_renew(&health, day).await;
            growth.check(day);
        };
        if timeout(DAY_LIMIT, Box::pin(work)).await.is_err() {
            fail(format!("the work of day {day} does not end"));
        }
    }

    trace::note("PHASE the nodes stop");
    run::catch_up().await;
    run::stop_and_compare().await;
}

/// A leap of the monotonic clocks ends the leader's lease, and time without a leader is not counted.
/// So the other clocks follow only when the leader is back.
async fn skip_the_night() {
    // No schedule should always meet the same phase of its period.
    let night = DAY.mul_f64(rand::random_range(0.75..1.25));
    let morning = Instant::now() + night;
    kernel::call(|kernel| kernel.skip_when_idle(night));
    let asked_at = Instant::now();
    while Instant::now() < morning {
        if asked_at.elapsed() > PATIENCE {
            fail("the machines are never idle");
        }
        sleep(Duration::from_millis(100)).await;
    }
    sleep(time_between(200.0, 400.0)).await;
    kernel::show_skipped_time();
    sleep(time_between(500.0, 1200.0)).await;
}

/// The first node is spared, so its uptime reaches a year.
fn crash_a_node() {
    let victim = one_of(&cluster().members()[1..]);
    trace::note(format_args!("FAULT the power of {} fails", victim.name));
    trace::count("power cuts", 1);
    victim.cut_power(time_between(100.0, 2000.0));
}

async fn connect(credentials: Credentials) -> Client {
    let attempt = async || {
        let addresses = cluster().addresses();
        Client::connect_as(addresses, Options::default(), credentials.clone()).await
    };
    insist("connect", PATIENCE, attempt).await
}

/// A new connection to any node.
fn any_channel(credentials: &Credentials) -> Channel {
    let address = one_of(&cluster().addresses());
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("it is an address");
    let endpoint = endpoint.timeout(Duration::from_secs(3));
    credentials.dialer().connect_lazy(endpoint)
}

async fn wait_until_healthy() -> HealthResponse {
    let ask = async || {
        let mut client = ClusterClient::new(any_channel(&certificates::admin()));
        let answer = client.health(HealthRequest::default()).await;
        let health = answer.map_err(|status| status.to_string())?.into_inner();
        if health.level() != HealthLevel::Healthy {
            let findings = health.databases.iter().flat_map(|one| &one.findings);
            let texts: Vec<_> = findings.map(|finding| &finding.text).collect();
            return Err(format!("{texts:?}"));
        }
        Ok(health)
    };
    insist("find the cluster healthy", HEALING_LIMIT, ask).await
}
