//! The first user of a named database. It is committed before any client is served, because a
//! database without a policy admits every certificate.
//!
//! Only the caller's own verifier is copied. Whoever holds a verifier can guess its password at
//! leisure, and the admin of a database gets all of its verifiers with a backup.
//!
//! A restore needs rights only in `default`, and those must not reach another database's data. So
//! the backup of a named database gets no first user if it has access control. If it has none, but
//! its database has by now, the creation fails. The entry keeps its source until it is ready, so the
//! same decision follows each crash, before any client is served.
//!
//! That decision rests on nothing that an admin of `default` can arrange. A creator chooses the name
//! and the id, so a database speaks only for the backups with its cluster id, which a node draws.
//! Backups for which none speaks are refused if `default` has a policy, even one that is turned off.

use calamus_proto::v1::{Consistency, UserChange};
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use prost::Message;

use super::password::Verifier;
use super::policy::{Policy, Stored};
use super::who::Who;
use super::{Access, Caller, change};

/// The encoded policy with which a database begins. `admin` is its first user, or empty for the
/// caller. The result is empty if `default` has no access control and no admin is named.
///
/// # Errors
/// If the name is invalid or missing, or this node takes connections without TLS.
pub fn first_policy(default: &Access, caller: &Caller, admin: &str) -> Result<Vec<u8>, TxnError> {
    let policy = default.policy()?;
    if admin.is_empty() && !default.is_on(&policy) {
        return Ok(Vec::new());
    }
    if default.allows_plain() {
        let text = "admin: users need TLS on every connection; nothing was changed; start the \
                    nodes with --certs and without --allow-plain, or name no admin";
        return Err(TxnError::invalid(reason::TLS_REQUIRED, text));
    }

    let (own_name, own_user) = match caller.who() {
        Who::Certificate(name) => (&**name, policy.user(name)),
        Who::Token(token) => (token.claims.user.as_str(), policy.holder_of(token)),
        _ => ("", None),
    };
    let name = if admin.is_empty() { own_name } else { admin };
    if name.is_empty() {
        return Err(bad_admin(
            "the caller is not a user, so name the first one with --admin",
        ));
    }
    let verifier = match own_user {
        Some((user, _)) if name == own_name => user.verifier.clone(),
        _ => None,
    };
    Ok(with_admin(Stored::default(), name, verifier)?.encode_to_vec())
}

/// Commits the result of [`first_policy`]. The users of a restored database stay. A repeat changes
/// nothing.
///
/// # Errors
/// If the policy cannot be read, or its transaction fails.
pub async fn install(node: &Node, first_policy: &[u8]) -> Result<(), TxnError> {
    let first = Stored::decode(first_policy).map_err(bad_admin)?;
    let Some(admin) = first.users.first() else {
        return Ok(());
    };
    loop {
        let policy = newest_policy(node).await?;
        let next = with_admin(policy.stored().clone(), &admin.name, admin.verifier.clone())?;
        if next == *policy.stored() {
            return Ok(());
        }
        let done = node.system_txn(next.replace(policy.version())).await?;
        if done.guards_held {
            return Ok(());
        }
    }
}

/// Whether a restored database has brought its own access control.
///
/// # Errors
/// If the policy cannot be read.
pub async fn has_own_users(node: &Node) -> Result<bool, TxnError> {
    Ok(newest_policy(node).await?.guards_foreign_api())
}

async fn newest_policy(node: &Node) -> Result<Policy, TxnError> {
    let (snapshot, _) = node.read(Consistency::Linearizable).await?;
    let read = move || Policy::read_unless(&snapshot, 0);
    Ok(node.read_pages(read).await?.unwrap_or_default())
}

fn with_admin(
    mut stored: Stored,
    name: &str,
    verifier: Option<Verifier>,
) -> Result<Stored, TxnError> {
    let user = UserChange {
        name: name.to_owned(),
        ..UserChange::default()
    };
    change::enable(&mut stored, &user, verifier).map_err(bad_admin)?;
    Ok(stored)
}

fn bad_admin(why: impl std::fmt::Display) -> TxnError {
    TxnError::invalid(
        reason::INVALID,
        format!("admin: {why}; nothing was changed"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_users_of_a_backup_stay_and_a_repeat_changes_nothing() {
        let restored = with_admin(Stored::default(), "ann", None).unwrap();
        let verifier = Some(Verifier::matching_nothing());
        let once = with_admin(restored.clone(), "bob", verifier.clone()).unwrap();
        assert_eq!(once.users[0], restored.users[0]);
        assert_eq!(once.users[1].verifier, verifier);
        assert_eq!(with_admin(once.clone(), "bob", verifier).unwrap(), once);
    }
}
