//! Gives each request to its database.
//!
//! | the request comes through | its database is |
//! | --- | --- |
//! | the own port | that of its path's prefix or its connection's line, or else that of its cluster id, or else `default` |
//! | `--etcd-listen` | `default` |
//! | `--etcd-databases-listen` | the one with a route for its port, server name or certificate |
//!
//! A request that has chosen a database never reaches another. Clients choose by name. The copies
//! of one database choose by id, and their calls open nothing, or no database would ever close.
//! `tenancy` says which clients a database takes, and `strangers` which of them open it.
//!
//! The applied catalog decides, and it may be old. `incarnations` argues why that is safe.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use calamus_disk::FailPoints;
use calamus_proto::{
    CLUSTER_METADATA, DATABASE_PATH_PREFIX, DEFAULT_DATABASE, ROUTING_METADATA, is_database_id,
};
use calamus_replication::error::{TxnError, reason};
use futures::FutureExt;
use futures::future::Either;
use hyper::header::{CONTENT_TYPE, LOCATION};
use hyper::{Request, Response, StatusCode, Uri};
use tonic::body::Body;
use tower::Service;

use super::Copies;
use super::copy::{LocalCopy, Open, Phase};
use super::folder::Folder;
use super::incarnations::{database_of, group_id};
use super::state::Purpose;
use super::strangers::Answerer;
use super::tenancy;
use crate::access::Caller;
use crate::access::proof::Proof;
use crate::access::who::Who;
use crate::catalog::{Catalog, Claim, Entry, EntryRules, State, no_such_database};
use crate::metrics::calls::Ending;
use crate::port::admission::{PUBLIC_SERVICES, origin_of};
use crate::port::connections::{InFlight, cut_soon};
use crate::port::drain::shutting_down;
use crate::port::entrance::{Lookup, Origin, Port};
use crate::port::limits::Limits;
use crate::port::routes::look_up;
use crate::port::{ResponseBody, Stack, text_page};
use crate::status::of_txn_error;

/// How long a call waits for its copy to open.
const OPEN_LIMIT: Duration = Duration::from_secs(5);
/// For this long after an opening, calls wait for a leader instead of hearing that there is none.
const LEADER_LIMIT: Duration = Duration::from_millis(700);
const BACKUP_CALL: &str = "/calamus.v1.Backup/Run";
/// How long a dropped database stays open for a backup that has yet to begin.
const BACKUP_OPENING: Duration = Duration::from_secs(10);
const STATUS_CALL: &str = "/calamus.v1.Cluster/Status";
const RAFT_CALLS: &str = "/calamus.raft.";

type Answer = Result<Response<ResponseBody>, TxnError>;

/// The first layer of a port.
#[derive(Clone)]
pub(crate) struct Switch {
    /// The database in the node's directory itself.
    root: Stack,
    rules: Arc<Rules>,
}

struct Rules {
    /// It answers the requests that need nothing of their closed database.
    root: Stack,
    /// `default`, unless this is the replica of another database.
    root_name: String,
    root_cluster: String,
    /// `None` on a plain replica.
    copies: Option<Arc<Copies>>,
    limits: Arc<Limits>,
}

/// How a request names a database of the catalog.
enum Choice {
    Client(Lookup),
    /// The id of an entry, or in a call of Raft that of a group.
    Id(String),
}

impl Switch {
    pub fn new(root: Stack, copies: Option<Arc<Copies>>, limits: Arc<Limits>) -> Switch {
        let followed = root.database.config.replica.replica_database.as_deref();
        let rules = Rules {
            root: root.clone(),
            root_name: followed.unwrap_or(DEFAULT_DATABASE).to_owned(),
            root_cluster: root
                .database
                .node
                .engine()
                .identity()
                .cluster_id
                .to_string(),
            copies,
            limits,
        };
        Switch {
            root,
            rules: Arc::new(rules),
        }
    }
}

impl Service<Request<Body>> for Switch {
    type Response = Response<ResponseBody>;
    type Error = !;
    type Future = <Stack as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.root.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(page) = redirect_to_console(request.uri()) {
            return Either::Right(std::future::ready(Ok(page)).boxed());
        }
        let Some(choice) = self.rules.choice_of(&mut request).transpose() else {
            let Rules {
                limits, root_name, ..
            } = &*self.rules;
            let Err(error) = tenancy::enter_root(limits, root_name, &request) else {
                return self.root.call(request);
            };
            let response = refusal(&error, is_call(&request));
            return Either::Right(std::future::ready(Ok(response)).boxed());
        };
        let rules = self.rules.clone();
        let is_call = is_call(&request);
        let answer = async move {
            let copies = rules.copies.as_ref().ok_or_else(|| rules.only_root())?;
            let answer = copies.answer(choice?, request, &rules.root).await;
            answer.inspect_err(|error| copies.count_refusal(error))
        };
        let response =
            answer.map(move |answer| Ok(answer.unwrap_or_else(|error| refusal(&error, is_call))));
        Either::Right(response.boxed())
    }
}

impl Rules {
    /// Takes the prefix off the request's path. `None` means the root.
    fn choice_of(&self, request: &mut Request<Body>) -> Result<Option<Choice>, TxnError> {
        let in_path = take_prefix(request.uri_mut());
        let entrance = &origin_of(request).1.entrance;
        let name = match (in_path, &entrance.database) {
            (Some(_), _) if entrance.port != Port::Own => {
                return Err(invalid(
                    "at an address for etcd, a path chooses no database; use the node's own port",
                ));
            }
            (Some(one), Some(other)) if one != *other => {
                return Err(invalid(
                    "the path and the connection name different databases; name one",
                ));
            }
            (Some(name), _) => name,
            (None, Some(name)) => name.clone(),
            (None, None) => {
                return match entrance.port {
                    Port::Own => self.choice_without_name(request),
                    Port::Foreign => Ok(None),
                    Port::ForNamed => Ok(Some(Choice::Client(entrance.route()))),
                };
            }
        };
        if name == self.root_name && !entrance.is_forwarded {
            return Ok(None);
        }
        Ok(Some(if is_database_id(database_of(&name)) {
            Choice::Id(name)
        } else {
            Choice::Client(Lookup::Name(name))
        }))
    }

    /// The root refuses a cluster id that no entry has. An older node checks the id only in
    /// Calamus' own calls, so it chooses a database only for those.
    fn choice_without_name(&self, request: &Request<Body>) -> Result<Option<Choice>, TxnError> {
        let Some(copies) = &self.copies else {
            let means_default = request.uri().path().starts_with(PUBLIC_SERVICES);
            if means_default && self.root_name != DEFAULT_DATABASE {
                return Err(self.only_root());
            }
            return Ok(None);
        };
        if copies.has_entries.load(Ordering::Relaxed)
            && let Some(named) = request.headers().get(CLUSTER_METADATA)
            && *named != self.root_cluster
            && request.uri().path().starts_with(PUBLIC_SERVICES)
            && let Ok(id) = named.to_str()
            && let Some(entry) = copies
                .store
                .applied()
                .owner_of(&Claim::ClusterId(id.to_ascii_lowercase()))
        {
            return Ok(Some(Choice::Client(Lookup::Name(entry.name.clone()))));
        }
        Ok(None)
    }

    fn only_root(&self) -> TxnError {
        let text = format!(
            "this replica has only the database {:?}; nothing was changed; choose that one, or use a member",
            self.root_name
        );
        TxnError::not_committed(reason::OTHER_CLUSTER, text)
    }
}

impl Copies {
    async fn answer(
        self: &Arc<Self>,
        choice: Choice,
        mut request: Request<Body>,
        root: &Stack,
    ) -> Answer {
        let connection = origin_of(&request).0.clone();
        let origin = connection.origin.get().expect("the handshake is over");
        let _in_flight = InFlight::begin(&connection);
        if matches!(origin.proof, Proof::BadCertificate(_)) {
            // Its database may trust it by now, but only a new handshake asks.
            cut_soon(&connection, |_| true);
        }
        self.check_proof(&origin.proof)?;
        if request.uri().path().starts_with(RAFT_CALLS) {
            return self.answer_raft(&choice, origin, request).await;
        }

        if let Some(open) = self.open_for_repair(&choice, origin, request.uri().path()) {
            return Ok(hand_to(&open, origin, request).await);
        }
        let entry = match find(&self.store.applied(), &choice, origin) {
            Ok(entry) => entry,
            // The database may be newer than this node's catalog.
            Err(_) => find(
                &*self.catch_up().await.ok_or_else(catalog_unknown)?,
                &choice,
                origin,
            )?,
        };
        let is_from_copy = matches!(choice, Choice::Id(_)) && !origin.entrance.is_forwarded;
        self.enter_named(&entry, &request, is_from_copy)?;
        let is_scrape = request.uri().path() == "/metrics";
        if is_from_copy || is_scrape {
            let copy = self.by_id.lock().get(&entry.id).cloned();
            let open = copy
                .and_then(|copy| copy.open())
                .ok_or_else(|| not_open(&entry.name))?;
            return Ok(hand_to(&open, origin, request).await);
        }

        let is_trusted = self.trusts(&origin.proof);
        let copy = self.copy_for_clients(&entry);
        if let Ok(copy) = &copy {
            if is_trusted {
                self.keep_open(copy, self.idle_time());
            } else if !copy.is_kept_open() {
                let meeting = Box::pin(self.meet_stranger(copy, &entry, origin, &mut request));
                match meeting.await? {
                    Answerer::Database => {}
                    Answerer::Given(response) => return Ok(*response),
                    Answerer::Root => {
                        let Ok(response) = root.clone().call(request).await;
                        return Ok(response);
                    }
                }
            }
        }
        let opened = match &copy {
            Ok(copy) => wait_until_open(copy, &entry).await,
            Err(error) => Err(error.clone()),
        };
        let open = match (opened, &choice) {
            (Ok(open), _) => open,
            (Err(error), Choice::Client(lookup))
                if !origin.entrance.is_forwarded && self.may_forward(request.uri().path()) =>
            {
                return Box::pin(self.forward(&entry, lookup, &connection, request, error)).await;
            }
            (Err(error), _) => return Err(error),
        };
        if is_of_new_client(&request, origin) {
            Box::pin(self.wait_for_confirmation(&open.database.node)).await;
            if find(&self.store.applied(), &choice, origin)?.id != entry.id {
                return Err(has_moved());
            }
        }

        let is_known = is_trusted || open.database.access.knows(&origin.proof, request.headers());
        if !is_known {
            return Ok(hand_to(&open, origin, request).await);
        }
        let hold = self.hold_open(&copy?, Purpose::Call);
        // A health check needs no identity, so it must not hold a slot for ever.
        if request.uri().path().starts_with("/grpc.health.") {
            drop(hold);
            return Ok(hand_to(&open, origin, request).await);
        }
        let response = hand_to(&open, origin, request).await;
        Ok(response.map(|body| body.holding(hold)))
    }

    /// Besides Raft's calls, a dropped database under repair answers only two. By its status, a
    /// holder learns that the group works without its copy. By a backup, a rewind gets its last
    /// state; the caller repeats that one until the copy has opened.
    fn open_for_repair(
        self: &Arc<Self>,
        choice: &Choice,
        origin: &Origin,
        path: &str,
    ) -> Option<Arc<Open>> {
        let Choice::Id(id) = choice else {
            return None;
        };
        let is_node = matches!(
            &origin.proof,
            Proof::Certificate {
                who: Who::Node(_),
                ..
            }
        );
        let is_backup = path == BACKUP_CALL && (is_node || self.default.access.allows_plain());
        if !(path == STATUS_CALL || is_backup) || origin.entrance.is_forwarded {
            return None;
        }
        if !self.store.applied().get(id)?.is_under_repair() {
            return None;
        }
        let copy = self.by_id.lock().get(id).cloned()?;
        if is_backup {
            self.keep_open(&copy, BACKUP_OPENING);
        }
        copy.open()
    }

    pub(super) fn count_refusal(&self, error: &TxnError) {
        let code = of_txn_error(error).code();
        self.refusals.count(Ending::of(code));
    }

    /// A caller whom no database would let in opens none, and learns no name.
    fn check_proof(&self, proof: &Proof) -> Result<(), TxnError> {
        match proof {
            Proof::Barred(error) => Err(error.clone()),
            Proof::BadCertificate(why) => {
                let text = format!(
                    "{why}; get a current one from this cluster's authority: `calamus pki`; the authority of a database counts only if the connection chooses that database, as --database and the ports for etcd do"
                );
                Err(TxnError::invalid(reason::BAD_CERTIFICATE, text))
            }
            Proof::Plain if !self.default.access.allows_plain() => {
                let text = "this node requires TLS: pass --certs DIR, or give the client the cluster's ca.crt";
                Err(TxnError::invalid(reason::TLS_REQUIRED, text))
            }
            _ => Ok(()),
        }
    }

    fn copy_for_clients(&self, entry: &Entry) -> Result<Arc<LocalCopy>, TxnError> {
        if self.is_stopping() {
            return Err(shutting_down());
        }
        if !self.runs(entry) {
            return Err(not_open(&entry.name));
        }
        Ok(self.copy_of(entry))
    }

    async fn answer_raft(
        &self,
        choice: &Choice,
        origin: &Origin,
        request: Request<Body>,
    ) -> Answer {
        let (Choice::Id(group), false) = (choice, origin.entrance.is_forwarded) else {
            return Err(invalid("a node must choose a database by its id"));
        };
        let id = database_of(group);
        let copy = self.by_id.lock().get(id).cloned();
        // Copies ask these of each other while they open.
        let path = request.uri().path();
        let cannot_wait = path.ends_with("/Introduce") || path.ends_with("/Meet");
        if !cannot_wait && let Some(copy) = &copy {
            copy.phase_within(OPEN_LIMIT, |phase| !matches!(phase, Phase::Opening))
                .await;
        }
        if let Some(open) = copy.and_then(|copy| copy.open())
            && group_id(id, open.incarnation) == *group
        {
            return Ok(hand_to(&open, origin, request).await);
        }

        let call = self
            .default
            .calls
            .table
            .find(request.uri().path())
            .ok_or_else(|| not_open(id))?;
        Caller::admit(
            &self.default.access,
            (origin.address, &origin.proof),
            call,
            request.headers(),
        )?;
        origin_of(&request).0.leave_arrivals();
        let closed = self.groups.group(id);
        // A folder has a vote even while the applied catalog is too old to list it.
        if !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let folder = Folder::new(self.disk.clone(), &self.default.config.dir, id);
            closed.set_location(self.disk.clone(), folder.path);
        }
        Ok(closed.answer_closed(request).await.map(ResponseBody::from))
    }
}

async fn wait_until_open(copy: &LocalCopy, entry: &Entry) -> Result<Arc<Open>, TxnError> {
    let open = match copy
        .phase_within(OPEN_LIMIT, Phase::has_opened_or_failed)
        .await
    {
        Phase::Open(open) => open,
        Phase::Failed(error) => return Err(error),
        Phase::Closed | Phase::Opening | Phase::Closing => return Err(not_open(&entry.name)),
    };
    // The call has waited, and `entry` may list a claim that this incarnation lacks.
    if open.incarnation > entry.incarnation {
        return Err(not_open(&entry.name));
    }
    if !*open.is_ready.borrow() {
        let mut readiness = open.is_ready.subscribe();
        let ready = readiness.wait_for(|is_ready| *is_ready);
        let is_ready = tokio::time::timeout_at(open.since + LEADER_LIMIT, ready)
            .await
            .is_ok();
        // A copy that still joins has no data to show.
        if !is_ready && open.database.node.own_entry().is_none() {
            return Err(not_open(&entry.name));
        }
    }
    Ok(open)
}

/// Whether this is the first request of its connection that asks for the nodes of a database.
fn is_of_new_client(request: &Request<Body>, origin: &Origin) -> bool {
    let has_asked = &origin.entrance.has_asked_for_routing;
    request.headers().contains_key(ROUTING_METADATA) && !has_asked.swap(true, Ordering::Relaxed)
}

async fn hand_to(open: &Open, origin: &Origin, request: Request<Body>) -> Response<ResponseBody> {
    let stack = if origin.entrance.port == Port::Own {
        &open.own
    } else {
        &open.foreign
    };
    let Ok(response) = stack.clone().call(request).await;
    response
}

/// The database that takes this caller's requests.
fn find(catalog: &Catalog, choice: &Choice, origin: &Origin) -> Result<Arc<Entry>, TxnError> {
    let checked = origin.proof.checked();
    let certificate = checked.map(|checked| checked.certificate.holder.name());
    let entry = match choice {
        Choice::Client(lookup) => look_up(catalog, lookup, checked)?,
        Choice::Id(id) => {
            if let Some(lookup) = &origin.entrance.forwarded_lookup
                && !FailPoints::from_environment().is_set("routes.forwarder_trusted")
                && look_up(catalog, lookup, checked)?.id != *id
            {
                return Err(has_moved());
            }
            catalog.get(id).ok_or_else(|| no_such_database(id))?
        }
    };
    let name = || Claim::Name(entry.name.clone());
    if entry.state() != State::Ready && catalog.heir_of(&name()).is_some() {
        let text = format!("the database {:?} is being rewound; try again", entry.name);
        return Err(TxnError::not_committed(reason::RECOVERING, text));
    }
    if entry.state() == State::Creating {
        let text = format!(
            "the database {:?} is still being created; try again",
            entry.name
        );
        return Err(TxnError::not_committed(reason::RECOVERING, text));
    }
    if entry.state() != State::Ready {
        return Err(no_such_database(&entry.name));
    }
    if entry.takeover.is_some() {
        let text = format!(
            "the database {:?} has no copy in service since a stand-by was promoted; nothing was \
             changed; run `calamus standby promote` of this release again, switch back to a site \
             that has it, or drop and restore it",
            entry.name
        );
        return Err(TxnError::not_committed(reason::RECOVERING, text));
    }

    // Another database's client must not get in by way of the own port.
    let is_of_etcd = match &origin.proof {
        proof if proof.is_of_cluster() => false,
        Proof::Client { .. } => true,
        _ => {
            let has_route = |name: &str| {
                catalog
                    .owner_of(&Claim::Certificate(name.to_owned()))
                    .is_some()
            };
            origin.entrance.port == Port::ForNamed || certificate.is_some_and(has_route)
        }
    };
    let allowed = entry
        .etcd
        .as_ref()
        .map_or(&[][..], |routes| &routes.certificates);
    if is_of_etcd && !allowed.is_empty() && !allowed.iter().any(|name| Some(&**name) == certificate)
    {
        let text = "this database takes only the client certificates in its routes; `calamus database set --etcd-certificate` changes them";
        return Err(TxnError::invalid(reason::PERMISSION_DENIED, text));
    }
    Ok(entry.clone())
}

/// Removes `/databases/NAME` from the path, and returns the name.
fn take_prefix(uri: &mut Uri) -> Option<String> {
    let (name, _) = uri
        .path()
        .strip_prefix(DATABASE_PATH_PREFIX)?
        .split_once('/')?;
    let name = name.to_owned();
    let rest = &uri.path_and_query()?.as_str()[DATABASE_PATH_PREFIX.len() + name.len()..];
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(rest.parse().ok()?);
    *uri = Uri::from_parts(parts).ok()?;
    Some(name)
}

/// The console's relative links need a slash after the name.
fn redirect_to_console(uri: &Uri) -> Option<Response<ResponseBody>> {
    let name = uri.path().strip_prefix(DATABASE_PATH_PREFIX)?;
    if name.contains('/') {
        return None;
    }
    calamus_proto::check_database_name(name).ok()?;
    let location = format!("{name}/");
    let mut page = text_page(StatusCode::PERMANENT_REDIRECT, &location);
    page.headers_mut().insert(LOCATION, location.parse().ok()?);
    Some(page)
}

fn is_call(request: &Request<Body>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    content_type.is_some_and(|given| given.as_bytes().starts_with(b"application/grpc"))
}

fn refusal(error: &TxnError, is_call: bool) -> Response<ResponseBody> {
    if is_call {
        return of_txn_error(error).into_http();
    }
    let status = match error.reason {
        reason::NO_SUCH_DATABASE => StatusCode::NOT_FOUND,
        reason::LEADER_LOST => StatusCode::BAD_GATEWAY,
        _ if error.retryable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::FORBIDDEN,
    };
    text_page(status, &error.message)
}

fn invalid(text: &str) -> TxnError {
    TxnError::invalid(reason::INVALID, text)
}

fn not_open(database: &str) -> TxnError {
    let text = format!(
        "the database {database:?} is not open on this node; nothing was changed; try again, or use another node"
    );
    TxnError::not_committed(reason::RECOVERING, text)
}

fn has_moved() -> TxnError {
    let text = "this name or route has gone to another database, and the node did not know that yet; nothing was changed; try again, or use another node";
    TxnError::not_committed(reason::RECOVERING, text)
}

fn catalog_unknown() -> TxnError {
    let text = "this node knows no such database, and reaches no quorum of the catalog to make sure; nothing was changed; check the name, or use another node";
    TxnError::not_committed(reason::NO_LEADER, text)
}

#[cfg(test)]
#[path = "switch_test.rs"]
mod tests;
