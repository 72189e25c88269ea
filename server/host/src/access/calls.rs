//! How a feature declares its gRPC calls. A node serves no call that is not declared, and a test of
//! the server finds such a call.
//!
//! ```
//! use calamus_host::access::calls::{Call, Need, call};
//! use calamus_proto::v1::Privilege;
//!
//! static CALLS: &[Call] = &[
//!     call("/calamus.v1.Seats/Book", Need::Data),
//!     call("/calamus.v1.Seats/List", Need::Data).stream().reads(),
//!     call("/calamus.v1.Seats/Reset", Need::Right(Privilege::Membership)).audited(),
//! ];
//! ```

use calamus_memory::Shortage;
use calamus_proto::v1::{Privilege, SignInRequest};
use calamus_replication::error::TxnError;
use hyper::{HeaderMap, Response, StatusCode, Uri};
use tonic::Status;
use tonic::body::Body;

/// What a caller must present, on a node that requires TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Not even TLS, because the probes of Kubernetes have none.
    Nothing,
    /// Only TLS.
    Tls,
    /// A certificate or a token.
    Identity,
    /// The same. The handler then checks the trees and keys, or the owner of the session or lease.
    Data,
    /// A role with this privilege.
    Right(Privilege),
    /// A node's certificate.
    Node,
    /// A node's or a replica's certificate. The handler then checks that it is not revoked.
    Relay,
    /// Only TLS. The handler then checks the user, and answers by the rules of its [`ForeignApi`].
    Foreign,
}

/// The API of another system, whose clients expect that system's errors. Once its feature runs, a
/// [`Dialect`](crate::database::Dialect) supplies the rest of its rules.
#[derive(Debug)]
pub struct ForeignApi {
    /// The name of the system.
    pub name: &'static str,
    /// The flag that turns the API on.
    pub flag: &'static str,
    /// The status for an error of the host.
    pub status_of: fn(TxnError) -> Status,
    /// The status for a call that gets no memory. The second argument says whether it only reads.
    pub status_of_shortage: fn(Shortage, bool) -> Status,
    /// Whether a page is one of its health checks.
    pub is_probe: fn(&Uri) -> bool,
    pub while_closed: WhileClosed,
}

/// What the host needs of a [`ForeignApi`] to judge and answer a caller without opening a database.
#[derive(Debug)]
pub struct WhileClosed {
    /// Whether a path is one of its pages.
    pub has_page: fn(&str) -> bool,
    /// The name and the password in the headers or the body of a request for the page at a path.
    pub password_in_page: fn(&str, &HeaderMap, &[u8]) -> Option<SignInRequest>,
    /// Whether a password is that of one of its hashes. It blocks.
    pub matches_hash: fn(&str, &[u8]) -> bool,
    /// The page at a path, if it needs no database. The last argument says why the node is not
    /// ready, or is empty.
    pub page: fn(&str, &HeaderMap, &str) -> Option<Response<Body>>,
    /// The answer to a refused call or page at a path.
    pub refusal: fn(&str, TxnError) -> Response<Body>,
}

/// How a program without gRPC makes a call: as a plain HTTP POST.
#[derive(Debug)]
pub struct Post {
    /// The path. Its `*` is any name, which the handler gets.
    pub path: &'static str,
    pub max_body_bytes: usize,
    /// Says why the headers announce a body that the call cannot read, if so.
    pub check_format: fn(&HeaderMap) -> Result<(), String>,
    /// The headers of a successful answer, with their names in lower case.
    pub answer_headers: &'static [(&'static str, &'static str)],
    /// The HTTP status for an error.
    pub status_of: fn(&Status) -> StatusCode,
}

impl Post {
    /// The name in a request's path, if the path is this call's.
    pub fn name_in<'a>(&self, path: &'a str) -> Option<&'a str> {
        let (prefix, suffix) = self.path.split_once('*')?;
        path.strip_prefix(prefix)?.strip_suffix(suffix)
    }
}

/// How the messages of a request nest, so that admission can estimate their memory.
#[derive(Debug)]
pub struct Shape {
    /// Whether each length-delimited field is an entry of a list. A `oneof` has no list.
    pub has_entries: bool,
    /// The shape of the field with this number, if that field has entries of its own.
    pub of_field: fn(u64) -> Option<&'static Shape>,
}

/// A message whose entries hold no further lists.
pub static FLAT: Shape = Shape {
    has_entries: true,
    of_field: |_| None,
};

/// A message that only its handler can read.
static OPAQUE: Shape = Shape {
    has_entries: false,
    of_field: |_| None,
};

/// The rates of the console that a call counts for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    Txns,
    Gets,
}

/// The declaration of one gRPC call. [`call`] begins it, and the method for each field says what
/// that field means.
#[derive(Debug)]
pub struct Call {
    pub path: &'static str,
    pub need: Need,
    pub api: Option<&'static ForeignApi>,
    pub post: Option<&'static Post>,
    pub shape: &'static Shape,
    pub traffic: Option<Traffic>,
    pub is_stream: bool,
    pub stays_open: bool,
    pub has_endless_requests: bool,
    pub drains_itself: bool,
    pub is_read: bool,
    pub is_audited: bool,
    pub is_for_new_nodes: bool,
    pub is_for_disasters: bool,
    pub serves_routing: bool,
    pub is_about_users: bool,
    pub changes_users: bool,
    pub is_passed_on: bool,
    pub is_only_for_default: bool,
    pub is_for_operators: bool,
}

/// A call with one request and one answer. `path` is `/PACKAGE.SERVICE/METHOD`.
pub const fn call(path: &'static str, need: Need) -> Call {
    Call {
        path,
        need,
        api: None,
        post: None,
        shape: &FLAT,
        traffic: None,
        is_stream: false,
        stays_open: false,
        has_endless_requests: false,
        drains_itself: false,
        is_read: false,
        is_audited: false,
        is_for_new_nodes: false,
        is_for_disasters: false,
        serves_routing: false,
        is_about_users: false,
        changes_users: false,
        is_passed_on: false,
        is_only_for_default: false,
        is_for_operators: false,
    }
}

/// As [`call`], for a call of a foreign API.
pub const fn foreign_call(path: &'static str, api: &'static ForeignApi) -> Call {
    Call {
        api: Some(api),
        ..call(path, Need::Foreign)
    }
}

impl Call {
    /// It counts as a stream for the limits.
    pub const fn stream(self) -> Call {
        Call {
            is_stream: true,
            ..self
        }
    }

    /// It is a stream that is meant to last, so its age says nothing, and a shutdown ends it.
    pub const fn open_stream(self) -> Call {
        Call {
            stays_open: true,
            ..self.stream()
        }
    }

    /// Its requests are read one by one, and little of each is kept, so they are not counted.
    pub const fn endless_requests(self) -> Call {
        Call {
            has_endless_requests: true,
            ..self
        }
    }

    /// A shutdown does not end this stream. Its handler gets the node's `Drain` instead.
    pub const fn drains_itself(self) -> Call {
        Call {
            drains_itself: true,
            ..self
        }
    }

    /// Each message of its answer is checked again, and can be withheld.
    pub const fn reads(self) -> Call {
        Call {
            is_read: true,
            ..self
        }
    }

    /// The audit log records it whatever its outcome.
    pub const fn audited(self) -> Call {
        Call {
            is_audited: true,
            ..self
        }
    }

    /// A new node serves it before it knows the users.
    pub const fn for_new_nodes(self) -> Call {
        Call {
            is_for_new_nodes: true,
            ..self
        }
    }

    /// A node that has lost its cluster serves it, by the last rights that it knows.
    pub const fn for_disasters(self) -> Call {
        Call {
            is_for_disasters: true,
            ..self
        }
    }

    /// Any user may make it to look for the leader, and then gets a smaller answer.
    pub const fn serves_routing(self) -> Call {
        Call {
            serves_routing: true,
            ..self
        }
    }

    /// It needs TLS even on a node that takes plain connections.
    pub const fn about_users(self) -> Call {
        Call {
            is_about_users: true,
            ..self
        }
    }

    /// It needs TLS on a node that has certificates, even if that takes plain connections.
    pub const fn changes_users(self) -> Call {
        Call {
            changes_users: true,
            ..self
        }
    }

    /// A replica passes it on to a member, as a call of the same client.
    pub const fn passed_on(self) -> Call {
        Call {
            is_passed_on: true,
            ..self
        }
    }

    /// It concerns the node or the whole cluster, so any database but `default` refuses it.
    pub const fn only_for_default(self) -> Call {
        Call {
            is_only_for_default: true,
            ..self
        }
    }

    /// It shows no key and no value, so its privilege in `default` holds in every database.
    pub const fn for_operators(self) -> Call {
        Call {
            is_for_operators: true,
            ..self
        }
    }

    /// It comes as a plain HTTP POST. Its handler reserves the memory of what it decodes.
    pub const fn posted(self, post: &'static Post) -> Call {
        Call {
            post: Some(post),
            ..self.shaped(&OPAQUE)
        }
    }

    /// Its requests have lists within their lists.
    pub const fn shaped(self, shape: &'static Shape) -> Call {
        Call { shape, ..self }
    }

    /// The console and `calamus top` show it in this rate.
    pub const fn counts_as(self, traffic: Traffic) -> Call {
        Call {
            traffic: Some(traffic),
            ..self
        }
    }

    /// Whether it reads or writes for a client, and should be quick.
    pub fn is_data(&self) -> bool {
        match self.need {
            Need::Data => true,
            Need::Foreign => !self.is_audited,
            _ => false,
        }
    }

    /// The name for people, such as `Kv.Get`.
    pub fn name(&self) -> String {
        let without_package = self.path.rsplit('.').next().unwrap_or(self.path);
        let name = without_package.replace('/', ".");
        match self.api {
            Some(api) => format!("{}.{name}", api.name),
            None => name,
        }
    }

    /// The name in metrics, which tells the two versions of reflection apart.
    pub fn label(&self) -> String {
        if self.path.contains(".v1alpha.") {
            self.name() + "Alpha"
        } else {
            self.name()
        }
    }
}

/// `GET /metrics` on the node's own port.
pub static SCRAPE: Call = call("/calamus.Http/Metrics", Need::Right(Privilege::Status))
    .for_new_nodes()
    .for_operators();

/// The calls that the host serves itself.
static HOST_CALLS: &[Call] = &[
    call("/calamus.raft.v1.Raft/Heartbeat", Need::Node),
    call("/calamus.raft.v1.Raft/Vote", Need::Node),
    call("/calamus.raft.v1.Raft/PreVote", Need::Node),
    call("/calamus.raft.v1.Raft/TransferLeader", Need::Node),
    call("/calamus.raft.v1.Raft/LeaderLost", Need::Node),
    call("/calamus.raft.v1.Raft/Introduce", Need::Node),
    call("/calamus.raft.v1.Raft/Meet", Need::Node),
    call("/calamus.raft.v1.Raft/ReadIndex", Need::Node),
    call("/calamus.raft.v1.Raft/Forward", Need::Node),
    call("/calamus.raft.v1.Raft/FetchPage", Need::Node),
    call("/calamus.raft.v1.Raft/FetchFrame", Need::Node),
    call("/calamus.raft.v1.Raft/Append", Need::Node).open_stream(),
    call("/calamus.raft.v1.Raft/Ask", Need::Node).open_stream(),
    call("/calamus.raft.v1.Raft/ForwardStream", Need::Node).open_stream(),
    call("/calamus.raft.v1.Raft/Pulse", Need::Node).open_stream(),
    call("/calamus.raft.v1.Raft/Beat", Need::Node)
        .open_stream()
        .only_for_default(),
    call("/calamus.raft.v1.Raft/InstallSnapshot", Need::Node).stream(),
    call("/calamus.raft.v1.Raft/Seed", Need::Node).stream(),
    call("/calamus.relay.v1.Relay/Identify", Need::Relay),
    call("/calamus.relay.v1.Relay/Follow", Need::Relay)
        .open_stream()
        .endless_requests(),
    call("/calamus.relay.v1.Relay/Seed", Need::Relay).open_stream(),
    call("/calamus.relay.v1.Relay/Gossip", Need::Relay),
    call("/calamus.relay.v1.Relay/Fence", Need::Node).only_for_default(),
    call("/calamus.copies.v1.Copies/Exchange", Need::Node).only_for_default(),
    call("/grpc.health.v1.Health/Check", Need::Nothing),
    call("/grpc.health.v1.Health/Watch", Need::Nothing).open_stream(),
    call(
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        Need::Identity,
    )
    .stream(),
    call(
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        Need::Identity,
    )
    .stream(),
];

/// The calls of the host and of all features. It is built once, at the start.
pub struct CallTable {
    /// The calls as they were declared. Their numbers continue from one list to the next.
    lists: Vec<&'static [Call]>,
    /// Sorted by [`search_key`].
    by_path: Vec<&'static Call>,
}

/// Most paths differ in length, which is quicker to compare than their text.
fn search_key(path: &str) -> (usize, &str) {
    (path.len(), path)
}

impl CallTable {
    /// # Panics
    /// If a path is declared twice.
    pub fn new(of_features: impl IntoIterator<Item = &'static [Call]>) -> CallTable {
        let mut lists: Vec<_> = of_features.into_iter().collect();
        lists.push(HOST_CALLS);
        let mut by_path: Vec<_> = lists.iter().copied().flatten().collect();
        by_path.sort_by_key(|call| search_key(call.path));
        for pair in by_path.windows(2) {
            assert_ne!(pair[0].path, pair[1].path, "a call is declared twice");
        }
        CallTable { lists, by_path }
    }

    /// The declaration for a request's path.
    pub fn find(&self, path: &str) -> Option<&'static Call> {
        let place = self
            .by_path
            .binary_search_by_key(&search_key(path), |call| search_key(call.path));
        Some(self.by_path[place.ok()?])
    }

    /// The call that a POST to this path makes.
    pub fn posted_at(&self, path: &str) -> Option<(&'static Call, &'static Post)> {
        let mut posted = self.iter().filter_map(|call| Some((call, call.post?)));
        posted.find(|(_, post)| post.name_in(path).is_some())
    }

    /// All calls, in the order of their numbers.
    pub fn iter(&self) -> impl Iterator<Item = &'static Call> + Clone {
        self.lists.iter().copied().flatten()
    }

    /// The place of `call` in [`Self::iter`].
    ///
    /// # Panics
    /// If it is not in this table.
    pub fn number(&self, call: &Call) -> usize {
        let mut before = 0;
        for list in &self.lists {
            if let Some(offset) = list.element_offset(call) {
                return before + offset;
            }
            before += list.len();
        }
        panic!("{} is not in the table of calls", call.path);
    }

    /// The foreign API that a feature has declared, whether it is turned on or not.
    pub fn foreign_api(&self) -> Option<&'static ForeignApi> {
        self.iter().find_map(|call| call.api)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    static FIRST: &[Call] = &[call("/a.A/Long", Need::Data), call("/a.A/B", Need::Tls)];
    static SECOND: &[Call] = &[call("/a.B/B", Need::Data)];

    #[test]
    fn every_call_is_found_by_its_path_and_has_its_own_number() {
        let table = CallTable::new([FIRST, &[], SECOND]);
        assert_eq!(table.iter().count(), 3 + HOST_CALLS.len());
        for (number, call) in table.iter().enumerate() {
            assert!(std::ptr::eq(table.find(call.path).unwrap(), call));
            assert_eq!(table.number(call), number);
        }
        assert!(table.find("/a.A/C").is_none());
    }

    #[test]
    #[should_panic(expected = "declared twice")]
    fn two_features_cannot_declare_one_call() {
        CallTable::new([FIRST, FIRST]);
    }
}
