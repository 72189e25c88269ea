//! Users and roles, as stored in the log: one protobuf value under the key `policy` of the tree
//! `$auth`.
//!
//! With one value, a change can be guarded by the version that it was computed from. So two
//! concurrent changes cannot each remove one of the last two managers. No client can read or watch
//! the tree.

use std::collections::HashMap;
use std::sync::Arc;

use calamus_engine::ReadTxn;
use calamus_proto::v1::guard::Condition;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::version_compare::Operator;
use calamus_proto::v1::{
    AccessRole, Grant, Guard, Operation, Privilege, Put, TxnRequest, VersionCompare,
};
use calamus_replication::error::{TxnError, reason};
use prost::Message;

use super::password::Token;
use super::password::Verifier;
use super::rights::{Area, Rights};

pub const TREE: &str = "$auth";
pub const KEY: &[u8] = b"policy";

/// The role that always exists.
pub const ADMIN: &str = "admin";

#[derive(Clone, PartialEq, Message)]
pub struct Stored {
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    #[prost(message, repeated, tag = "2")]
    pub users: Vec<StoredUser>,
    /// Without [`ADMIN`].
    #[prost(message, repeated, tag = "3")]
    pub roles: Vec<AccessRole>,
    /// The foreign API's switch. On a node that takes plain connections, it concerns only that API.
    #[prost(bool, tag = "4")]
    pub foreign_enabled: bool,
    /// The roles that the foreign API has created unasked, and does not list. No right depends on
    /// this, so an older node may drop it.
    #[prost(string, repeated, tag = "5")]
    pub implied_roles: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct StoredUser {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, repeated, tag = "2")]
    pub roles: Vec<String>,
    #[prost(message, optional, tag = "3")]
    pub verifier: Option<Verifier>,
    /// The password as the foreign system hashes it, if it came from there or through its API.
    #[prost(bytes = "vec", tag = "4")]
    pub foreign_hash: Vec<u8>,
}

impl Stored {
    /// All roles, starting with [`ADMIN`].
    pub fn all_roles(&self) -> Vec<AccessRole> {
        let everything = Grant {
            read: true,
            write: true,
            tree_is_prefix: true,
            ..Grant::default()
        };
        let privileges = [
            Privilege::Status,
            Privilege::Backup,
            Privilege::Membership,
            Privilege::Users,
        ];
        let admin = AccessRole {
            name: ADMIN.to_owned(),
            grants: vec![everything],
            privileges: privileges.map(i32::from).into(),
        };
        [admin]
            .into_iter()
            .chain(self.roles.iter().cloned())
            .collect()
    }

    /// The transaction that stores this, if the stored policy still has `version`.
    pub fn replace(&self, version: u64) -> TxnRequest {
        let unchanged = Condition::Version(VersionCompare {
            operator: Operator::Equal.into(),
            version,
        });
        let put = Put {
            tree: TREE.to_owned(),
            key: KEY.into(),
            value: self.encode_to_vec().into(),
            tree_must_exist: false,
        };
        TxnRequest {
            guards: vec![Guard {
                tree: TREE.to_owned(),
                key: KEY.into(),
                condition: Some(unchanged),
            }],
            operations: vec![Operation {
                kind: Some(Kind::Put(put)),
            }],
            ..TxnRequest::default()
        }
    }
}

/// One version of the stored policy, prepared for checks.
#[derive(Default)]
pub struct Policy {
    /// The txn id that wrote it; 0 if none did.
    version: u64,
    stored: Stored,
    /// Each user's place in `stored`, and rights.
    users: HashMap<String, (usize, Rights)>,
}

impl Policy {
    pub fn new(version: u64, stored: Stored) -> Policy {
        let prepare = |role: AccessRole| {
            let areas: Arc<[Area]> = role
                .grants
                .iter()
                .filter_map(|grant| Area::of(grant).ok())
                .collect();
            let privileges: Vec<Privilege> = role.privileges().collect();
            (role.name, (areas, privileges))
        };
        let roles: HashMap<_, _> = stored.all_roles().into_iter().map(prepare).collect();

        let rights = |user: &StoredUser| {
            let (areas, privileges): (Vec<_>, Vec<_>) = user
                .roles
                .iter()
                .filter_map(|name| roles.get(name).cloned())
                .unzip();
            Rights::new(areas, privileges.concat())
        };
        let users = stored
            .users
            .iter()
            .enumerate()
            .map(|(at, user)| (user.name.clone(), (at, rights(user))))
            .collect();
        Policy {
            version,
            stored,
            users,
        }
    }

    /// Reads the policy of a snapshot, unless it has the version `known`.
    pub fn read_unless(snapshot: &ReadTxn, known: u64) -> Result<Option<Policy>, TxnError> {
        let unreadable = |error: &dyn std::fmt::Display| {
            let text =
                format!("this node cannot read the users and roles: {error}; use another node");
            TxnError::not_committed(reason::STORAGE, text)
        };
        let entry = snapshot
            .get(TREE, KEY)
            .map_err(|error| unreadable(&error))?;
        let version = entry.as_ref().map_or(0, |entry| entry.version.0);
        if version == known {
            return Ok(None);
        }

        let bytes = match entry {
            Some(entry) => entry.value.to_vec().map_err(|error| unreadable(&error))?,
            None => Vec::new(),
        };
        let stored = Stored::decode(&bytes[..]).map_err(|error| unreadable(&error))?;
        Ok(Some(Policy::new(version, stored)))
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn is_enabled(&self) -> bool {
        self.stored.enabled
    }

    /// Whether the callers of the foreign API are checked.
    pub fn guards_foreign_api(&self) -> bool {
        self.stored.enabled || self.stored.foreign_enabled
    }

    /// The user of a token, unless the password has changed.
    pub fn holder_of(&self, token: &Token) -> Option<(&StoredUser, &Rights)> {
        let (user, rights) = self.user(&token.claims.user)?;
        let verifier = user.verifier.as_ref()?;
        if verifier.public_key != token.public_key {
            return None;
        }
        Some((user, rights))
    }

    pub fn stored(&self) -> &Stored {
        &self.stored
    }

    pub fn user(&self, name: &str) -> Option<(&StoredUser, &Rights)> {
        self.users
            .get(name)
            .map(|(at, rights)| (&self.stored.users[*at], rights))
    }

    /// Whether any user may manage users.
    pub fn has_manager(&self) -> bool {
        self.users
            .values()
            .any(|(_, rights)| rights.has(Privilege::Users).is_ok())
    }
}
