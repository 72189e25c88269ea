//! etcd's service `Auth`, on the users and roles of Calamus.

use std::sync::Arc;

use calamus_etcd::{Etcd, Refusal, Span, Visitor, status_of, through_failover};
use calamus_host::access::confirm::wait_for_members;
use calamus_host::access::policy::{Policy, Stored, StoredUser};
use calamus_host::access::who::Who;
use calamus_host::access::{Access, change};
use calamus_host::status::of_node_error;
use calamus_proto::etcd::etcdserverpb::auth_server::Auth;
use calamus_proto::etcd::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
    AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, ResponseHeader,
};
use calamus_proto::v1::{Consistency, Privilege, SignInRequest};
use calamus_replication::error::reason;
use tonic::{Request, Response, Status};

use crate::roles::{self, ROOT};
use crate::visit::Visit;
use crate::{accounts, passwords, retired};

pub struct EtcdAuth {
    pub etcd: Etcd,
    pub access: Arc<Access>,
}

type Answer<T> = Result<Response<T>, Status>;

async fn newest_policy(access: &Access) -> Result<Arc<Policy>, Status> {
    through_failover(access.node(), || {
        access.node().read(Consistency::Linearizable)
    })
    .await?;
    access.set_ready();
    access.policy().map_err(status_of)
}

/// Edits the newest policy, again if another change comes in between. Waits for the members, as
/// `Auth.Change` does.
pub async fn change(
    access: &Access,
    edit: impl Fn(&Policy, &mut Stored) -> Result<(), Status>,
) -> Result<(), Status> {
    loop {
        let policy = newest_policy(access).await?;
        let mut next = policy.stored().clone();
        edit(&policy, &mut next)?;
        if next == *policy.stored() {
            wait_for_members(access.node(), policy.version()).await;
            return Ok(());
        }
        let next = change::checked(next).map_err(|error| of_node_error(&error))?;
        let mut replace = next.replace(policy.version());
        if policy.stored().foreign_enabled && !next.foreign_enabled {
            replace.operations.push(retired::retire_all(&next));
        }
        let done =
            through_failover(access.node(), || access.node().system_txn(replace.clone())).await?;
        if done.guards_held {
            wait_for_members(access.node(), done.txn_id).await;
            return Ok(());
        }
    }
}

fn split<T>(request: Request<T>) -> (Arc<Visit>, T) {
    let (_, mut extensions, message) = request.into_parts();
    (extensions.remove().expect("admission adds it"), message)
}

/// Passes a manager of users, and any user for whom `is_own` holds.
fn check(
    visit: &Visit,
    policy: &Policy,
    is_own: impl FnOnce(&StoredUser) -> bool,
) -> Result<(), Status> {
    if visit.is_stranger(policy) {
        return Err(visit.refuse(reason::UNKNOWN_USER, Refusal::USER_NOT_FOUND));
    }
    match visit.user(policy)? {
        Some((user, rights)) if rights.has(Privilege::Users).is_err() && !is_own(user) => {
            Err(visit.refuse(reason::PERMISSION_DENIED, Refusal::DENIED))
        }
        _ => Ok(()),
    }
}

/// While auth is on, etcd keeps its root.
fn spare_root(stored: &Stored, concerns_root: bool) -> Result<(), Refusal> {
    if stored.foreign_enabled && concerns_root {
        Err(Refusal::INVALID_AUTH_MANAGEMENT)
    } else {
        Ok(())
    }
}

impl EtcdAuth {
    /// Makes a change for a manager of users. `what` is for the audit log.
    async fn manage(
        &self,
        visit: &Visit,
        what: String,
        edit: impl Fn(&mut Stored) -> Result<(), Status>,
    ) -> Result<Option<ResponseHeader>, Status> {
        visit.caller.about(|| what);
        change(&self.access, |policy, stored| {
            check(visit, policy, |_| false)?;
            edit(stored)
        })
        .await?;
        self.etcd.local_header()
    }

    async fn read(
        &self,
        visit: &Visit,
        is_own: impl FnOnce(&StoredUser) -> bool,
    ) -> Result<Stored, Status> {
        let policy = newest_policy(&self.access).await?;
        check(visit, &policy, is_own)?;
        Ok(policy.stored().clone())
    }

    /// A user with this password, or else with this hash. Only a manager may make the node hash one.
    async fn with_password(
        &self,
        visit: &Visit,
        password: String,
        hashed: &str,
    ) -> Result<StoredUser, Status> {
        self.read(visit, |_| false).await?;
        if password.is_empty() && !hashed.is_empty() {
            return Ok(StoredUser {
                foreign_hash: passwords::decode(hashed)?,
                ..StoredUser::default()
            });
        }
        let hashes = self.access.hashes_of(password, visit.from, passwords::hash);
        let (verifier, foreign_hash) = hashes.await.map_err(status_of)?;
        Ok(StoredUser {
            verifier: Some(verifier),
            foreign_hash,
            ..StoredUser::default()
        })
    }

    /// If a user has only etcd's hash, its first sign-in derives the key that signs tokens.
    async fn adopt_password(
        &self,
        visit: &Visit,
        policy: &Policy,
        request: &SignInRequest,
    ) -> Result<(), Status> {
        let Some((user, _)) = policy.user(&request.user) else {
            return Ok(());
        };
        if user.verifier.is_some() || user.foreign_hash.is_empty() {
            return Ok(());
        }

        let access = &self.access;
        let hash = user.foreign_hash.clone();
        let adopting = access.adopt(request.clone(), visit.from, hash, passwords::matches);
        let refused = |error| status_of(visit.caller.refuse(error));
        let verifier = adopting.await.map_err(refused)?;

        let store = |_: &Policy, stored: &mut Stored| -> Result<(), Status> {
            let now = accounts::user(stored, &user.name).map_err(|_| Refusal::AUTH_FAILED)?;
            if now.foreign_hash != user.foreign_hash {
                return Err(Refusal::AUTH_FAILED.into());
            }
            now.verifier.get_or_insert_with(|| verifier.clone());
            Ok(())
        };
        change(&self.access, store).await?;
        newest_policy(&self.access).await?;
        Ok(())
    }

    /// If the user's key is [`retired`], the right password derives a new one.
    async fn renew_key(
        &self,
        visit: &Visit,
        policy: &Policy,
        request: &SignInRequest,
    ) -> Result<(), Status> {
        let user = policy.user(&request.user);
        let Some(old) = user.and_then(|(user, _)| user.verifier.as_ref()) else {
            return Ok(());
        };
        if !visit.is_retired(policy, &old.public_key)? {
            return Ok(());
        }

        let access = &self.access;
        let checked = access.sign_in(request.clone(), visit.from).await;
        checked.map_err(|error| status_of(visit.caller.refuse(error)))?;
        let deriving = access.hashes_of(request.password.clone(), visit.from, |_| Vec::new());
        let (new, _) = deriving.await.map_err(status_of)?;

        let store = |_: &Policy, stored: &mut Stored| -> Result<(), Status> {
            let now = accounts::user(stored, &request.user).map_err(|_| Refusal::AUTH_FAILED)?;
            if now.verifier.as_ref() == Some(old) {
                now.verifier = Some(new.clone());
            }
            Ok(())
        };
        change(access, store).await?;
        newest_policy(access).await?;
        Ok(())
    }
}

#[calamus_proto::service]
impl Auth for EtcdAuth {
    async fn auth_enable(&self, request: Request<AuthEnableRequest>) -> Answer<AuthEnableResponse> {
        let enable = |stored: &mut Stored| {
            let root = accounts::user(stored, ROOT).map_err(|_| Refusal::NO_ROOT_USER)?;
            if !roles::is_held(root, ROOT) {
                return Err(Status::from(Refusal::NO_ROOT_ROLE));
            }
            stored.foreign_enabled = true;
            Ok(())
        };
        let (visit, _) = split(request);
        let header = self.manage(&visit, String::new(), enable).await?;
        if self.access.allows_plain() {
            tracing::warn!(
                "etcd's auth is on, but without TLS it does not guard this node's own API; see \
                 docs/operations/etcd.md"
            );
        }
        Ok(Response::new(AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Answer<AuthDisableResponse> {
        let disable = |stored: &mut Stored| {
            stored.foreign_enabled = false;
            if stored.enabled {
                let text = "Calamus' access control is on; use `calamus auth disable` first";
                return Err(Status::failed_precondition(text));
            }
            Ok(())
        };
        let (visit, _) = split(request);
        let header = self.manage(&visit, String::new(), disable).await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn auth_status(&self, request: Request<AuthStatusRequest>) -> Answer<AuthStatusResponse> {
        let (visit, _) = split(request);
        let policy = newest_policy(&self.access).await?;
        // As in etcd 3.7, a client may ask before it signs in, but a bad token is refused.
        if policy.guards_foreign_api() && !visit.is_anonymous() {
            visit.check(&|_| true)?;
        }
        let header = self.etcd.local_header()?;
        Ok(Response::new(AuthStatusResponse {
            header,
            enabled: policy.guards_foreign_api(),
            auth_revision: policy.version().max(1),
        }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Answer<AuthenticateResponse> {
        self.etcd.check_leader(request.metadata()).await?;
        let (visit, AuthenticateRequest { name, password }) = split(request);
        let access = &self.access;
        let policy = newest_policy(&self.access).await?;
        let has_certificate = matches!(visit.caller.who(), Who::Certificate(_) | Who::Node(_));
        let is_trusted = visit.caller.is_trusted_by_port() || has_certificate;
        if is_trusted && !policy.guards_foreign_api() {
            return Err(Refusal::AUTH_NOT_ENABLED.into());
        }

        visit.caller.claims_to_be(&name);
        let request = SignInRequest {
            user: name,
            password,
        };
        self.adopt_password(&visit, &policy, &request).await?;
        self.renew_key(&visit, &policy, &request).await?;
        let signed_in = access.sign_in(request, visit.from).await;
        let token = signed_in
            .map_err(|error| status_of(visit.caller.refuse(error)))?
            .token;
        Ok(Response::new(AuthenticateResponse {
            header: self.etcd.local_header()?,
            token,
        }))
    }

    async fn user_add(&self, request: Request<AuthUserAddRequest>) -> Answer<AuthUserAddResponse> {
        let (visit, request) = split(request);
        let name = request.name;
        let has_no_password = request.options.is_some_and(|options| options.no_password);
        let mut user = if has_no_password {
            StoredUser::default()
        } else {
            self.with_password(&visit, request.password, &request.hashed_password)
                .await?
        };
        user.name.clone_from(&name);

        let add = |stored: &mut Stored| accounts::add_user(stored, user.clone());
        let header = self.manage(&visit, format!("{name:?}"), add).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Answer<AuthUserGetResponse> {
        let (visit, AuthUserGetRequest { name }) = split(request);
        let mut stored = self.read(&visit, |user| user.name == name).await?;
        let roles = roles::etcd_names(&accounts::user(&mut stored, &name)?.roles);
        Ok(Response::new(AuthUserGetResponse {
            header: self.etcd.local_header()?,
            roles,
        }))
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> Answer<AuthUserListResponse> {
        let (visit, _) = split(request);
        let stored = self.read(&visit, |_| false).await?;
        let users = stored.users.into_iter().map(|user| user.name).collect();
        Ok(Response::new(AuthUserListResponse {
            header: self.etcd.local_header()?,
            users,
        }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Answer<AuthUserDeleteResponse> {
        let (visit, AuthUserDeleteRequest { name }) = split(request);
        let delete = |stored: &mut Stored| {
            spare_root(stored, name == ROOT)?;
            accounts::user(stored, &name)?;
            stored.users.retain(|user| user.name != name);
            Ok(())
        };
        let header = self.manage(&visit, format!("{name:?}"), delete).await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Answer<AuthUserChangePasswordResponse> {
        let (visit, request) = split(request);
        let name = request.name;
        let removes_password = request.password.is_empty() && request.hashed_password.is_empty();
        let new = if removes_password {
            StoredUser::default()
        } else {
            self.with_password(&visit, request.password, &request.hashed_password)
                .await?
        };
        let set = |stored: &mut Stored| {
            let user = accounts::user(stored, &name)?;
            user.verifier.clone_from(&new.verifier);
            user.foreign_hash.clone_from(&new.foreign_hash);
            Ok(())
        };
        let header = self.manage(&visit, format!("{name:?}"), set).await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Answer<AuthUserGrantRoleResponse> {
        let (visit, AuthUserGrantRoleRequest { user, role }) = split(request);
        let give = |stored: &mut Stored| accounts::give_role(stored, &user, &role);
        let what = format!("{user:?} {role:?}");
        let header = self.manage(&visit, what, give).await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Answer<AuthUserRevokeRoleResponse> {
        let (visit, AuthUserRevokeRoleRequest { name, role }) = split(request);
        let revoke = |stored: &mut Stored| {
            spare_root(stored, name == ROOT && role == ROOT)?;
            accounts::take_role(stored, &name, &role)?;
            Ok(())
        };
        let what = format!("{name:?} {role:?}");
        let header = self.manage(&visit, what, revoke).await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(&self, request: Request<AuthRoleAddRequest>) -> Answer<AuthRoleAddResponse> {
        let (visit, AuthRoleAddRequest { name }) = split(request);
        let add = |stored: &mut Stored| accounts::add_role(stored, &name);
        let header = self.manage(&visit, format!("{name:?}"), add).await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Answer<AuthRoleGetResponse> {
        let (visit, AuthRoleGetRequest { role: name }) = split(request);
        let is_own = |user: &StoredUser| roles::is_held(user, &name);
        let mut stored = self.read(&visit, is_own).await?;
        let role = accounts::role(&mut stored, &name)?;
        let perm = accounts::permissions(role);
        Ok(Response::new(AuthRoleGetResponse {
            header: self.etcd.local_header()?,
            perm,
        }))
    }

    async fn role_list(
        &self,
        request: Request<AuthRoleListRequest>,
    ) -> Answer<AuthRoleListResponse> {
        let (visit, _) = split(request);
        let stored = self.read(&visit, |_| false).await?;
        let roles = roles::etcd_names(roles::listed(&stored).map(|role| &role.name));
        Ok(Response::new(AuthRoleListResponse {
            header: self.etcd.local_header()?,
            roles,
        }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Answer<AuthRoleDeleteResponse> {
        let (visit, AuthRoleDeleteRequest { role: name }) = split(request);
        let delete = |stored: &mut Stored| {
            spare_root(stored, name == ROOT)?;
            accounts::remove_role(stored, &name)?;
            Ok(())
        };
        let header = self.manage(&visit, format!("{name:?}"), delete).await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Answer<AuthRoleGrantPermissionResponse> {
        let (visit, AuthRoleGrantPermissionRequest { name, perm }) = split(request);
        let Some(permission) = perm else {
            self.read(&visit, |_| false).await?;
            return Err(Refusal::PERMISSION_NOT_GIVEN.into());
        };
        let grant = |stored: &mut Stored| {
            accounts::covered_by(&permission).ok_or(Refusal::INVALID_AUTH_MANAGEMENT)?;
            let role = accounts::role(stored, &name)?;
            accounts::grant(role, &permission)?;
            Ok(())
        };
        let what = format!(
            "{name:?} {:?} {:?} {:?}",
            permission.perm_type(),
            permission.key,
            permission.range_end
        );
        let header = self.manage(&visit, what, grant).await?;
        Ok(Response::new(AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Answer<AuthRoleRevokePermissionResponse> {
        let (visit, request) = split(request);
        let AuthRoleRevokePermissionRequest {
            role: name,
            key,
            range_end,
        } = request;
        let revoke = |stored: &mut Stored| {
            let role = accounts::role(stored, &name)?;
            accounts::revoke(role, &Span::new(&key, &range_end))?;
            Ok(())
        };
        let what = format!("{name:?} {key:?} {range_end:?}");
        let header = self.manage(&visit, what, revoke).await?;
        Ok(Response::new(AuthRoleRevokePermissionResponse { header }))
    }
}
