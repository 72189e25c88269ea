//! Clients that know only a name or a port, and take any database that answers, as etcd's do.
//!
//! Each stays with one node. It puts, reads linearizably, or renews a lease on one stream. While the
//! catalog gives the name or port to one database, no other may answer, or commit a put.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use calamus_host::catalog::{Claim, Entry};
use calamus_proto::DATABASE_PATH_PREFIX;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, ResponseHeader,
};
use futures::channel::mpsc;
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::{Channel, Endpoint, Uri};

use super::fail;
use crate::cluster::named::{catalog, label};
use crate::cluster::{Member, cluster};
use crate::plan::{one_of, time_between};
use crate::trace;

/// A call may outlast a fault, and then meets a node that has not caught up.
const CALL_LIMIT: Duration = Duration::from_millis(2500);
const LEASE_SECONDS: i64 = 2;
const RENEWALS: usize = 4;

/// The way to one node, by a name or a port.
pub struct Caller {
    node: &'static str,
    channel: Channel,
    origin: Uri,
}

impl Caller {
    pub fn new(member: &'static Member, claim: &Claim) -> Caller {
        let url = match claim {
            Claim::Name(name) => format!("http://{}{DATABASE_PATH_PREFIX}{name}", member.address()),
            Claim::Port(port) => format!("http://{}:{port}", member.machine.address()),
            _ => panic!("the simulation has no client for {claim}"),
        };
        let origin: Uri = url.parse().expect("it is a URL");
        Caller {
            node: &member.name,
            channel: Endpoint::from(origin.clone()).connect_lazy(),
            origin,
        }
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::with_origin(self.channel.clone(), self.origin.clone())
    }

    /// Returns the database that has committed the put.
    pub async fn put(&self, key: String) -> Result<Arc<Entry>, Status> {
        let request = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        let response = self.kv().put(request).await?.into_inner();
        Ok(database_in(response.header.as_ref()))
    }

    /// Makes the node open its copy, whichever database that is.
    pub async fn touch(&self) -> Result<(), Status> {
        let request = RangeRequest {
            key: "any".into(),
            ..RangeRequest::default()
        };
        self.kv().range(request).await.map(drop)
    }

    /// Takes a lease for a whole number of seconds.
    pub async fn grant(&self, ttl: Duration) -> Result<(), Status> {
        let mut leases = LeaseClient::with_origin(self.channel.clone(), self.origin.clone());
        let request = LeaseGrantRequest {
            ttl: ttl.as_secs().cast_signed(),
            id: 0,
        };
        leases.lease_grant(request).await.map(drop)
    }

    /// Returns the database that has answered, and all its keys.
    pub async fn read(&self) -> Result<(Arc<Entry>, BTreeSet<String>), Status> {
        let request = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..RangeRequest::default()
        };
        let response = self.kv().range(request).await?.into_inner();
        let pairs = response.kvs.iter();
        let keys = pairs.map(|pair| String::from_utf8_lossy(&pair.key).into_owned());
        Ok((database_in(response.header.as_ref()), keys.collect()))
    }
}

/// A header of etcd has the lower half of the cluster id.
fn database_in(header: Option<&ResponseHeader>) -> Arc<Entry> {
    let half = format!(
        "{:016x}",
        header.expect("an answer has a header").cluster_id
    );
    for entry in catalog().entries() {
        if let Some(founding) = &entry.founding
            && founding.cluster_id.ends_with(&half)
        {
            return entry.clone();
        }
    }
    fail(format!(
        "the cluster {half} has answered, and is no database"
    ))
}

/// One unbroken time in which a database has the claim.
#[derive(Clone, PartialEq)]
struct Owner {
    id: String,
    incarnation: u64,
    drops: u64,
}

#[derive(Clone)]
struct Put {
    key: String,
    /// When it was sent.
    owner: Option<Owner>,
    /// The id of the database that has acknowledged it.
    acknowledged_by: Option<String>,
}

/// The callers of one name or port, and what they have sent.
pub struct Callers {
    claim: Claim,
    puts: RefCell<Vec<Put>>,
}

impl Callers {
    pub fn of(claim: Claim) -> Callers {
        Callers {
            claim,
            puts: RefCell::default(),
        }
    }

    /// Calls through every node until `work` is done. No database of the claim may be deleted
    /// meanwhile.
    pub async fn call_during<T>(&self, work: impl Future<Output = T>) -> T {
        let members = cluster().members().into_iter();
        let calling = join_all(members.map(|member| self.keep_calling(member)));
        tokio::select! {
            result = work => result,
            _ = calling => unreachable!("the callers never end"),
        }
    }

    async fn keep_calling(&self, member: &'static Member) {
        let caller = Caller::new(member, &self.claim);
        loop {
            sleep(time_between(200.0, 800.0)).await;
            let call = async {
                match rand::random_range(0..10) {
                    0 => self.hold_lease(&caller).await,
                    1..4 => self.read(&caller).await,
                    _ => self.put(&caller).await,
                }
            };
            if let Ok(Err(status)) = timeout(CALL_LIMIT, call).await {
                let what = self.describe("a call", &caller);
                trace::note(format_args!("CALL {what}: {}", status.message()));
            }
        }
    }

    async fn put(&self, caller: &Caller) -> Result<(), Status> {
        let number = self.puts.borrow().len();
        let put = Put {
            key: format!("put {number}"),
            owner: self.owner(),
            acknowledged_by: None,
        };
        self.puts.borrow_mut().push(put.clone());
        let database = caller.put(put.key.clone()).await?;
        self.check_answer(&put.key, caller, put.owner.as_ref(), &database);
        self.puts.borrow_mut()[number].acknowledged_by = Some(database.id.clone());
        Ok(())
    }

    async fn read(&self, caller: &Caller) -> Result<(), Status> {
        let owner = self.owner();
        let earlier_puts = self.puts.borrow().clone();
        let (database, keys) = caller.read().await?;
        self.check_answer("a read", caller, owner.as_ref(), &database);
        for put in earlier_puts {
            let is_there = keys.contains(&put.key);
            if put
                .acknowledged_by
                .as_ref()
                .is_some_and(|id| is_there != (*id == database.id))
            {
                fail(format!(
                    "{:?} has acknowledged {}, and {} has {keys:?}",
                    put.acknowledged_by, put.key, database.id
                ));
            }
        }
        Ok(())
    }

    async fn hold_lease(&self, caller: &Caller) -> Result<(), Status> {
        let mut leases = LeaseClient::with_origin(caller.channel.clone(), caller.origin.clone());
        let owner = self.owner();
        let grant = LeaseGrantRequest {
            ttl: LEASE_SECONDS,
            id: 0,
        };
        let lease = leases.lease_grant(grant).await?.into_inner();
        let database = database_in(lease.header.as_ref());
        self.check_answer("a grant", caller, owner.as_ref(), &database);

        let (renewals, requests) = mpsc::unbounded();
        let mut answers = leases.lease_keep_alive(requests).await?.into_inner();
        for _ in 0..RENEWALS {
            sleep(time_between(200.0, 700.0)).await;
            let owner = self.owner();
            // If the stream has ended, its answers say why.
            let _ = renewals.unbounded_send(LeaseKeepAliveRequest { id: lease.id });
            let Some(answer) = answers.message().await? else {
                break;
            };
            let database = database_in(answer.header.as_ref());
            self.check_answer("a renewal", caller, owner.as_ref(), &database);
        }
        Ok(())
    }

    fn owner(&self) -> Option<Owner> {
        catalog().owner_of(&self.claim).map(|entry| Owner {
            id: entry.id.clone(),
            incarnation: entry.incarnation,
            drops: entry.drops,
        })
    }

    fn describe(&self, call: &str, caller: &Caller) -> String {
        format!("{call} by {} through {}", self.claim, caller.node)
    }

    /// `owner` had the claim when the call began.
    fn check_answer(&self, call: &str, caller: &Caller, owner: Option<&Owner>, database: &Entry) {
        let what = self.describe(call, caller);
        let label = label(&database.name, &database.id);
        trace::note(format_args!("CALL {what}: {label}"));
        trace::count("answers by a name or a port alone", 1);
        if let Some(other) = self.other_owner_since(owner, database) {
            fail(format!(
                "{what} has reached {label}, after the catalog gave that to {other}"
            ));
        }
    }

    /// The id of `owner`, if that is not `database`, and has had the claim ever since.
    fn other_owner_since(&self, owner: Option<&Owner>, database: &Entry) -> Option<String> {
        let current = self.owner()?;
        (owner == Some(&current) && current.id != database.id).then_some(current.id)
    }

    /// Reads a former owner by its name. It must also lack the later puts that got no answer.
    pub async fn check_former_owner(&self, name: &str) {
        let caller = Caller::new(one_of(&cluster().members()), &Claim::Name(name.to_owned()));
        let Ok(Ok((database, keys))) = timeout(CALL_LIMIT, caller.read()).await else {
            return;
        };
        for put in self.puts.borrow().iter() {
            if keys.contains(&put.key)
                && let Some(other) = self.other_owner_since(put.owner.as_ref(), &database)
            {
                fail(format!(
                    "{} by {} has committed in {name}, after the catalog gave that to {other}",
                    put.key, self.claim
                ));
            }
        }
    }
}
