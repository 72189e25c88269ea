//! Checks passwords and tokens for a database that does not run.
//!
//! A password passes the node's throttle and hashers, and an unknown name costs the same work. So
//! guessing is no easier than at the open database.

use std::net::IpAddr;
use std::sync::Arc;

use calamus_disk::ids::ClusterId;
use calamus_engine::replica::Engine;
use calamus_proto::v1::SignInRequest;
use calamus_replication::error::TxnError;

use super::Access;
use super::calls::ForeignApi;
use super::password::{Claims, Verifier};
use super::policy::{Policy, StoredUser};
use super::sign_in::SignIns;

/// The users that one copy of a database has applied.
pub(crate) struct Roster {
    /// The version of their policy, or `None` if the copy's log may hold a newer one.
    pub version: Option<u64>,
    /// Whether the anonymous clients of the foreign API must sign in.
    pub is_guarded: bool,
    cluster: ClusterId,
    users: Vec<StoredUser>,
    sign_ins: Arc<SignIns>,
}

impl Roster {
    /// `default` supplies what the databases of a node share.
    pub fn read(engine: &Engine, default: &Access) -> Result<Roster, TxnError> {
        let applied = engine.applied().log_id;
        let policy = Policy::read_unless(&engine.read(), 0)?.unwrap_or_default();
        let version = if engine.log_state().last <= applied {
            Some(policy.version())
        } else {
            None
        };
        let cluster = engine.identity().cluster_id;
        let shared = &default.sign_ins;
        let clock = default.node.wall_clock().clone();
        Ok(Roster {
            version,
            is_guarded: policy.guards_foreign_api(),
            cluster,
            users: policy.stored().users.clone(),
            sign_ins: Arc::new(shared.for_database(cluster, shared.lifetime, clock)),
        })
    }

    fn user(&self, name: &str) -> Option<&StoredUser> {
        self.users.iter().find(|user| user.name == name)
    }

    fn verifier(&self, name: &str) -> &Verifier {
        let stored = self.user(name).and_then(|user| user.verifier.as_ref());
        stored.unwrap_or(&self.sign_ins.stand_in)
    }

    /// The token's expiry does not count, because a foreign API may prolong it.
    pub fn has_issued(&self, token: &[u8]) -> bool {
        let Some((claims, signature)) = Claims::parse(token) else {
            return false;
        };
        let verifier = self.verifier(&claims.user);
        verifier.has_signed(&claims, self.cluster, &signature)
    }

    /// Fails as the sign-in would. `api` is that of the request, if it is foreign.
    pub async fn check_password(
        &self,
        request: SignInRequest,
        from: IpAddr,
        api: Option<&ForeignApi>,
    ) -> Result<(), TxnError> {
        if let Some(api) = api
            && let Some(user) = self.user(&request.user)
            && user.verifier.is_none()
            && !user.foreign_hash.is_empty()
        {
            let hash = user.foreign_hash.clone();
            let matches = api.while_closed.matches_hash;
            self.sign_ins.adopt(request, from, hash, matches).await?;
            return Ok(());
        }
        let verifier = self.verifier(&request.user).clone();
        self.sign_ins.sign_in(request, from, verifier).await?;
        Ok(())
    }
}
