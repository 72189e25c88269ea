//! `calamus.v1.Auth`: sign-in, users and roles, on any node. See [`calamus_host::access`].

use std::sync::Arc;

use calamus_host::access::confirm::{status_of, wait_for_members};
use calamus_host::access::policy::{Policy, StoredUser};
use calamus_host::access::who::Who;
use calamus_host::access::{Access, Caller, change};
use calamus_host::status::{of_node_error, of_txn_error};
use calamus_proto::v1::auth_server::Auth;
use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::{
    ChangeAccessRequest, ChangeAccessResponse, Consistency, ListAccessRequest, ListAccessResponse,
    SignInRequest, SignInResponse, User, WhoAmIRequest, WhoAmIResponse, security,
};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::{Node, NodeError};
use tonic::{Request, Response, Status};

pub struct AuthService {
    pub node: Node,
    pub access: Arc<Access>,
}

fn failed(error: TxnError) -> Status {
    of_txn_error(&error)
}

/// Fails for a program that mounts the services without admission.
fn caller_of<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = Caller::of(request);
    if !caller.is_active() {
        let text = "users and roles need a node with TLS";
        return Err(failed(TxnError::invalid(reason::TLS_REQUIRED, text)));
    }
    Ok(caller)
}

#[calamus_proto::service]
impl Auth for AuthService {
    async fn sign_in(
        &self,
        request: Request<SignInRequest>,
    ) -> Result<Response<SignInResponse>, Status> {
        let caller = caller_of(&request)?;
        caller.claims_to_be(&request.get_ref().user);
        let from = caller.address().expect("the caller is active");
        self.access
            .sign_in(request.into_inner(), from)
            .await
            .map(Response::new)
            .map_err(failed)
    }

    async fn who_am_i(
        &self,
        request: Request<WhoAmIRequest>,
    ) -> Result<Response<WhoAmIResponse>, Status> {
        let caller = caller_of(&request)?;
        let policy = self.access.policy().map_err(failed)?;
        let (name, by) = caller.who().describe();
        let user = if caller.is_node() {
            None
        } else {
            policy.user(name)
        };
        let mut roles = policy.stored().all_roles();
        roles.retain(|role| user.is_some_and(|(user, _)| user.roles.contains(&role.name)));
        Ok(Response::new(WhoAmIResponse {
            enabled: self.access.is_on(&policy),
            name: name.into(),
            by: by.into(),
            roles,
        }))
    }

    async fn list(
        &self,
        request: Request<ListAccessRequest>,
    ) -> Result<Response<ListAccessResponse>, Status> {
        let policy = self.newest_policy(&caller_of(&request)?).await?;
        let stored = policy.stored();
        let user = |user: &StoredUser| User {
            name: user.name.clone(),
            roles: user.roles.clone(),
            has_password: user.verifier.is_some() || !user.foreign_hash.is_empty(),
        };
        let users = stored.users.iter().map(user).collect();
        Ok(Response::new(ListAccessResponse {
            enabled: self.access.is_on(&policy),
            users,
            roles: stored.all_roles(),
        }))
    }

    async fn change(
        &self,
        request: Request<ChangeAccessRequest>,
    ) -> Result<Response<ChangeAccessResponse>, Status> {
        let caller = caller_of(&request)?;
        let empty = || {
            of_node_error(&NodeError::Invalid(
                "the request has no change that this version knows".to_owned(),
            ))
        };
        let mut change = request.into_inner().change.ok_or_else(empty)?;
        if let Change::Enable(first) = &mut change
            && first.name.is_empty()
            && matches!(caller.who(), Who::Certificate(_) | Who::Token(_))
        {
            first.name = caller.who().describe().0.to_owned();
        }
        caller.about(|| change::describe(&change));

        let password = change::user_change(&mut change).and_then(|user| user.password.take());
        let verifier = match password {
            Some(password) => {
                let from = caller.address().expect("the caller is active");
                let hashed = self.access.verifier_of(password.text, from).await;
                Some(hashed.map_err(failed)?)
            }
            None => None,
        };
        loop {
            let policy = self.newest_policy(&caller).await?;
            let next = change::apply(
                policy.stored().clone(),
                &change,
                verifier.clone(),
                self.node.public_trees(),
            );
            let next = next.map_err(|error| of_node_error(&error))?;
            if matches!(change, Change::Enable(_)) {
                self.check_all_require_tls()
                    .await
                    .map_err(|error| of_node_error(&error))?;
            }
            let replace = next.replace(policy.version());
            let done = self.node.system_txn(replace).await.map_err(failed)?;
            if done.guards_held {
                let unconfirmed = wait_for_members(&self.node, done.txn_id).await;
                return Ok(Response::new(ChangeAccessResponse {
                    txn_id: done.txn_id,
                    unconfirmed,
                }));
            }
        }
    }
}

impl AuthService {
    /// The policy after a linearizable read. The caller is checked after it was read, so by it or
    /// by a later one.
    async fn newest_policy(&self, caller: &Caller) -> Result<Arc<Policy>, Status> {
        self.node
            .read(Consistency::Linearizable)
            .await
            .map_err(failed)?;
        let policy = self.access.policy().map_err(failed)?;
        caller.require(|_| Ok(())).map_err(failed)?;
        Ok(policy)
    }

    /// A member that takes plain connections would be cut off, or would let them past access
    /// control.
    async fn check_all_require_tls(&self) -> Result<(), NodeError> {
        for member in self.node.members() {
            let status = status_of(&self.node, &member).await;
            let tls = status.map(|status| status.security.unwrap_or_default().tls());
            let why = match tls {
                Some(security::Tls::Required) => continue,
                Some(_) => {
                    "takes connections without TLS; restart it with --certs and without \
                     --allow-plain"
                }
                None => "does not answer; start it with --certs, or remove it",
            };
            return Err(NodeError::Refused(format!(
                "access control needs TLS on every member, and {} {why}",
                member.name
            )));
        }
        Ok(())
    }
}
