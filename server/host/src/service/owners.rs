//! The owners of sessions and leases.

use calamus_replication::Node;
use calamus_replication::error::TxnError;
use ring::digest::{SHA256, digest};

use crate::access::Caller;
use crate::access::who::Who;

/// The caller as the owner of a session or lease: 64 bits of the SHA-256 of its name, or 0 unless
/// it is a user.
pub fn owner_id(caller: &Caller) -> u64 {
    if !matches!(caller.who(), Who::Certificate(_) | Who::Token(_)) {
        return 0;
    }
    owner_id_of(caller.who().describe().0)
}

/// As [`owner_id`], for the user of this name.
pub fn owner_id_of(name: &str) -> u64 {
    let hash = digest(&SHA256, name.as_bytes());
    let first_bytes = hash.as_ref().first_chunk().expect("a hash has 32 bytes");
    u64::from_le_bytes(*first_bytes).max(1)
}

/// Something that belongs to a user, by its id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owned {
    Session(u64),
    Lease(u64),
}

/// Session ids can be guessed, and a session holds the results of its transactions. A lock's key
/// shows its lease. So only the owner may use either. One from before TLS has no owner, and is left
/// to users who may read and write everything anyway.
pub async fn check_owner(node: &Node, caller: &Caller, owned: Owned) -> Result<(), TxnError> {
    if caller.with_user(|user| user.is_none())? {
        return Ok(());
    }
    let (owner, what, begun) = match owned {
        Owned::Session(id) => (node.session_owner(id).await?, "session", "opened"),
        Owned::Lease(id) => (node.lease_owner(id).await?, "lease", "granted"),
    };
    caller.require(|rights| match owner {
        0 if rights.has_all_trees() => Ok(()),
        0 => Err(format!(
            "use a {what} that was {begun} without a certificate or token"
        )),
        owner if owner == owner_id(caller) => Ok(()),
        _ => Err(format!("use another user's {what}")),
    })
}
