//! Things that end by themselves after days or weeks. A lifetime counts from the moment at which its
//! call was sent.

use std::time::Duration;

use calamus_client::{Client, ReadError};
use calamus_proto::v1::CreateDatabaseRequest;
use tokio::time::Instant;

use super::{DAY, in_days, is_overdue};
use crate::databases::{PATIENCE, insist};
use crate::trace::{self, require};

const TREE: &str = "expiring";
const DAYS_BETWEEN_ADDITIONS: u32 = 5;
/// The limit for leases and sessions.
const LONGEST_TTL_DAYS: f64 = 30.0;
/// This exceeds 2^32 milliseconds, which are 49.7 days.
const LONGEST_LIFETIME_DAYS: f64 = 120.0;

#[derive(Debug)]
enum Thing {
    Key(String),
    Lease(u64),
    Session(u64),
    DroppedDatabase(String),
}

struct Lifetime {
    thing: Thing,
    began: Instant,
    length: Duration,
}

#[derive(Default)]
pub struct Lifetimes(Vec<Lifetime>);

impl Lifetimes {
    pub async fn check_and_add(&mut self, client: &Client, day: u32) {
        for lifetime in std::mem::take(&mut self.0) {
            if lifetime.check(client).await {
                self.0.push(lifetime);
            }
        }
        if day.is_multiple_of(DAYS_BETWEEN_ADDITIONS) {
            self.0.push(Lifetime::begin(client, day).await);
        }
    }
}

/// Whole seconds, as a drop takes them.
fn draw_length(most_days: f64) -> Duration {
    let length = DAY.mul_f64(rand::random_range(1.0..most_days));
    Duration::from_secs(length.as_secs())
}

impl Lifetime {
    async fn begin(client: &Client, day: u32) -> Lifetime {
        let began = Instant::now();
        let name = format!("day-{day}");
        let (thing, length) = match day / DAYS_BETWEEN_ADDITIONS % 4 {
            0 => {
                let length = draw_length(LONGEST_LIFETIME_DAYS);
                let put = async || client.tree(TREE).put_expiring(&name, "", length).await;
                insist("put a key", PATIENCE, put).await;
                (Thing::Key(name), length)
            }
            1 => {
                let length = draw_length(LONGEST_TTL_DAYS);
                let lease = insist("get a lease", PATIENCE, async || client.lease(length).await);
                (Thing::Lease(lease.await.id()), length)
            }
            2 => {
                let length = draw_length(LONGEST_TTL_DAYS);
                let open = async || client.session_with(length).await;
                let session = insist("open a session", PATIENCE, open).await;
                (Thing::Session(session.id()), length)
            }
            _ => {
                let length = draw_length(LONGEST_LIFETIME_DAYS);
                let id = create_and_drop(client, name, length).await;
                (Thing::DroppedDatabase(id), length)
            }
        };
        Lifetime {
            thing,
            began,
            length,
        }
    }

    /// Returns whether the thing still exists.
    async fn check(&self, client: &Client) -> bool {
        let Lifetime { thing, length, .. } = self;
        let look = async || thing.exists(client).await;
        let exists = insist(&format!("look for {thing:?}"), PATIENCE, look).await;
        let age = self.began.elapsed();
        let times = format!(
            "after {}, with a lifetime of {}",
            in_days(age),
            in_days(*length)
        );
        if exists {
            require!(!is_overdue(age, *length), "{thing:?} exists {times}");
        } else {
            require!(age >= *length, "{thing:?} has ended {times}");
            trace::note(format_args!("{thing:?} has ended {times}"));
            trace::count("lifetimes that ended", 1);
        }
        exists
    }
}

impl Thing {
    async fn exists(&self, client: &Client) -> Result<bool, ReadError> {
        Ok(match self {
            Thing::Key(key) => client.tree(TREE).get(key).await?.is_some(),
            Thing::Lease(id) => client.describe_lease(*id).await?.is_some(),
            Thing::Session(id) => {
                let sessions = client.list_sessions().await?;
                sessions.iter().any(|session| session.session_id == *id)
            }
            Thing::DroppedDatabase(id) => {
                let databases = client.databases().await?;
                databases.iter().any(|database| database.id == *id)
            }
        })
    }
}

/// Returns the id of the database.
async fn create_and_drop(client: &Client, name: String, keep: Duration) -> String {
    let mut request = CreateDatabaseRequest::default();
    request.name = name;
    request.id = format!("{:032x}", rand::random::<u128>());
    let create = async || client.create_database(request.clone()).await;
    insist("create a database", PATIENCE, create).await;
    let drop = async || client.drop_database(&request.id, Some(keep)).await;
    insist("drop a database", PATIENCE, drop).await;
    request.id
}
