//! Access control: who calls, what they may do, and the audit log. `docs/operations/security.md`
//! has the threat model.
//!
//! ```text
//! calls          how a feature declares its gRPC calls, and what each needs
//! ports          which port has TLS, and whom it lets in
//! proof          what one connection has proved there
//! who            the identity that a caller has proved
//! caller         the checks of one call
//! operators      what a right in `default` allows in the other databases
//! policy         users and roles, as stored in the tree `$auth`
//! change         changes to them
//! first_user     the policy with which a named database begins
//! confirm        waits until all members have applied a change
//! rights         whether a user's grants cover a key, a range or a transaction
//! old_rights     how far a replica trusts its copy of them
//! password       password verifiers and tokens
//! sign_in        exchanges a password for a token
//! roster         checks passwords and tokens for a closed database
//! hashers        the queue for hashing passwords
//! throttle       slows down wrong passwords
//! certificates   this node's files: loading, reloading, expiry
//! protections    what a restart must not drop
//! audit          the audit log
//! ```
//!
//! # Why a right that was taken away is not used afterwards
//!
//! The policy is one replicated value, and every check reads the version that this node has
//! applied. A node may lag:
//!
//! - **Changes** (transactions, sessions, membership, users). A leader has applied every
//!   acknowledged commit, or else cannot commit. Any other node first makes a linearizable read
//!   ([`Caller::require_current`]). So a call that begins after a revocation was acknowledged is
//!   checked against it.
//! - **Reads.** A call is checked again before each message of its answer, after that message was
//!   produced. Data that was committed after a revocation is applied after it, so it never leaves
//!   the node.
//! - **A node that is cut off** keeps serving its *old* data by the old policy. A change therefore
//!   waits for all members, and names those that did not confirm.
//! - **A new node** has no policy until it has caught up, which looks as if access control were
//!   off. Until it is first ready, it tells users only its status, and takes a source for its
//!   seeding.
//!
//! A node's certificate has every right, and is checked without the policy. So replication and
//! repair work even if the policy is unreadable, which refuses all users.

mod audit;
pub mod caller;
pub mod calls;
pub mod certificates;
pub mod change;

pub mod confirm;
pub mod first_user;
mod hashers;
mod old_rights;
mod operators;
pub mod password;
pub mod policy;
pub mod ports;
pub mod proof;
pub mod protections;
mod reverse_names;
pub mod rights;
mod roster;
mod sign_in;
mod throttle;
pub mod who;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use calamus_engine::TxnId;
use calamus_proto::v1::{Security, security};
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use calamus_tls::Tls;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::audit::{Audit, Event};
pub use self::caller::Caller;
pub use self::old_rights::OldRights;
pub use self::password::Token;
use self::policy::Policy;
use self::ports::Ports;
pub(crate) use self::roster::Roster;
pub use self::sign_in::MAX_USER_BYTES;
use self::sign_in::SignIns;
pub(crate) use self::sign_in::{bad_token, token_in};
use crate::config::security::SecurityConfig;
use crate::failure::Failure;

/// How soon an idle stream learns that the policy has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The access control of one node.
pub struct Access {
    node: Node,
    /// In a named database, the access control of `default`.
    default: Option<Arc<Access>>,
    ports: Ports,
    /// The files by which the own port tells its callers apart.
    tls: Option<Tls>,
    allow_plain: bool,
    listens_beyond_loopback: bool,
    has_been_ready: AtomicBool,
    /// Set on a replica.
    old_rights: OnceLock<OldRights>,
    /// The policy, and the newest transaction at which it is known to be current.
    cached: Mutex<(Option<TxnId>, Arc<Policy>)>,
    changed: Arc<Notify>,
    sign_ins: Arc<SignIns>,
    audit: Audit,
}

impl Access {
    pub fn new(
        node: &Node,
        ports: Ports,
        audit: Audit,
        config: &SecurityConfig,
        beyond_loopback: bool,
    ) -> Arc<Self> {
        let tls = ports.identifying_tls().cloned();
        Arc::new(Access {
            node: node.clone(),
            default: None,
            allow_plain: tls.is_none() || config.allow_plain,
            ports,
            tls,
            listens_beyond_loopback: beyond_loopback,
            has_been_ready: AtomicBool::new(false),
            old_rights: OnceLock::new(),
            cached: Mutex::default(),
            changed: Arc::default(),
            sign_ins: Arc::new(SignIns::new(
                node.engine().identity().cluster_id,
                Duration::from_secs(config.token_s.into()),
                node.wall_clock().clone(),
            )),
            audit,
        })
    }

    /// The access control of a named database, given that of `default`. It has its own users, and
    /// shares the ports, the audit log and the hashers.
    pub fn for_database(
        self: &Arc<Self>,
        node: &Node,
        name: &str,
        config: &SecurityConfig,
    ) -> Arc<Access> {
        let cluster = node.engine().identity().cluster_id;
        let token_lifetime = Duration::from_secs(config.token_s.into());
        Arc::new(Access {
            node: node.clone(),
            default: Some(self.clone()),
            ports: self.ports.clone(),
            tls: self.tls.clone(),
            allow_plain: self.allow_plain,
            listens_beyond_loopback: self.listens_beyond_loopback,
            has_been_ready: AtomicBool::new(false),
            old_rights: OnceLock::new(),
            cached: Mutex::default(),
            changed: Arc::default(),
            sign_ins: Arc::new(self.sign_ins.for_database(
                cluster,
                token_lifetime,
                node.wall_clock().clone(),
            )),
            audit: self.audit.for_database(name),
        })
    }

    /// A node without TLS and without an audit log.
    pub fn plain(node: &Node) -> Arc<Self> {
        Access::new(
            node,
            Ports::default(),
            Audit::default(),
            &SecurityConfig::default(),
            false,
        )
    }

    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The time by which tokens expire, in microseconds since 1970.
    pub fn now_micros(&self) -> u64 {
        self.node.wall_clock().micros()
    }

    pub fn ports(&self) -> &Ports {
        &self.ports
    }

    /// Whether the own port serves callers that it does not know.
    pub fn allows_plain(&self) -> bool {
        self.allow_plain
    }

    pub fn audit(&self) -> &Audit {
        &self.audit
    }

    /// Whether users are checked. With TLS required, the foreign API's switch guards this API too,
    /// or its users could use it to do anything.
    pub fn is_on(&self, policy: &Policy) -> bool {
        let is_on_through_foreign_api = !self.allow_plain && policy.guards_foreign_api();
        policy.is_enabled() || is_on_through_foreign_api
    }

    /// Whether calls need neither a check nor a record.
    fn is_inactive(&self) -> bool {
        !self.ports.has_tls() && !self.audit.is_on()
    }

    /// Makes this the access control of a replica. Call it before the first client is served.
    pub fn distrust(&self, old_rights: OldRights) {
        self.old_rights.get_or_init(|| old_rights);
    }

    /// Records that this node has caught up with its cluster, and so knows whether access control
    /// is on.
    pub fn set_ready(&self) {
        self.has_been_ready.store(true, Ordering::Release);
    }

    /// Fails while this node may lack the policy only because it is new. Call it before
    /// [`Self::policy`].
    pub fn check_caught_up(&self) -> Result<(), TxnError> {
        if self.allow_plain
            || self.has_been_ready.load(Ordering::Acquire)
            || self.policy()?.guards_foreign_api()
        {
            return Ok(());
        }
        let text = "this node has not caught up with its cluster, so it does not know the users \
                    yet; use another node";
        Err(TxnError::not_committed(reason::RECOVERING, text))
    }

    /// The policy that this node has applied.
    pub fn policy(&self) -> Result<Arc<Policy>, TxnError> {
        // The snapshot is opened under the lock, so that the cache never goes back.
        let (at, policy) = &mut *self.cached.lock();
        let snapshot = self.node.engine().read();
        if *at != Some(snapshot.txn_id()) {
            if let Some(newer) = Policy::read_unless(&snapshot, policy.version())? {
                *policy = Arc::new(newer);
                self.changed.notify_waiters();
            }
            *at = Some(snapshot.txn_id());
        }
        Ok(policy.clone())
    }

    /// The background task that notices a new policy while no call does. Returns only if this node
    /// takes plain connections, and has joined just as access control was turned on.
    pub async fn keep_current(&self) -> Failure {
        // Hundreds of databases may be open, so an idle one does not poll.
        let mut applied = self.node.applied();
        while self.tls.is_some() {
            // Reading the policy wakes the streams that wait for a change.
            let is_enabled = self.policy().is_ok_and(|policy| policy.is_enabled());
            if is_enabled && self.allow_plain {
                return certificates::must_require_tls();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let _ = applied.changed().await;
        }
        std::future::pending().await
    }

    /// The certificate that this node needs, and that must be renewed first; `None` without TLS.
    pub fn first_to_renew(&self) -> Option<calamus_tls::Certificate> {
        let of_files = |tls: &Tls| tls.current().first_to_renew().cloned();
        let certificates = self.ports.all_tls().filter_map(of_files);
        certificates.min_by_key(calamus_tls::Certificate::renew_by)
    }

    /// This node's part of the cluster status.
    pub fn status(&self) -> Security {
        let materials: Vec<_> = self.ports.all_tls().map(Tls::current).collect();
        let first = materials
            .iter()
            .filter_map(|material| material.first_to_expire())
            .min_by_key(|one| one.expires);
        let tls = match (self.ports.own.tls(), self.allow_plain) {
            (None, _) => security::Tls::Off,
            (Some(_), true) => security::Tls::Optional,
            (Some(_), false) => security::Tls::Required,
        };
        let access_control =
            self.tls.is_some() && self.policy().is_ok_and(|policy| self.is_on(&policy));
        let expires_at = first.map(|first| {
            let since_epoch = first.expires.duration_since(UNIX_EPOCH);
            since_epoch.unwrap_or_default().as_secs()
        });
        Security {
            tls: tls.into(),
            exposed: self.listens_beyond_loopback && self.allow_plain,
            access_control,
            expires_at,
            expires_first: first
                .map(|first| first.holder.to_string())
                .unwrap_or_default(),
        }
    }
}
