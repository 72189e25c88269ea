//! etcd's API under Calamus' access control.

use std::collections::BTreeSet;

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::auth_client::AuthClient;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::etcd::etcdserverpb::{self as pb, AuthenticateRequest};
use calamus_proto::etcd::{authpb, importpb, v3electionpb};
use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::{AccessRole, Grant, Range};
use http_body_util::{BodyExt, Full};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::{PASSWORD, Secure, role};
use crate::etcd::{next, put_request, watch_request};

/// The methods that need no user.
pub(super) const OPEN_TO_ALL: [&str; 1] = ["Authenticate"];

/// A request that passes validation, and concerns the key `k` or the user `other`.
fn request(method: &str) -> Vec<u8> {
    let leader = Some(v3electionpb::LeaderKey {
        key: "k".into(),
        ..Default::default()
    });
    match method {
        "Txn" => {
            let success = vec![pb::RequestOp {
                request: Some(pb::request_op::Request::RequestPut(put_request("k", ""))),
            }];
            pb::TxnRequest {
                success,
                ..Default::default()
            }
            .encode_to_vec()
        }
        "Watch" => watch_request("k", "", 0).encode_to_vec(),
        "Alarm" => pb::AlarmRequest {
            action: 1,
            member_id: 0,
            alarm: 1,
        }
        .encode_to_vec(),
        "Proclaim" | "Resign" => v3electionpb::ResignRequest { leader }.encode_to_vec(),
        "Step" => importpb::ImportStep {
            id: 1,
            step: Some(importpb::import_step::Step::Begin(Default::default())),
        }
        .encode_to_vec(),
        "RoleGrantPermission" => pb::AuthRoleGrantPermissionRequest {
            name: "other".to_owned(),
            perm: Some(authpb::Permission::default()),
        }
        .encode_to_vec(),
        "Range" | "RangeStream" | "Put" | "DeleteRange" | "Lock" | "Unlock" | "Campaign"
        | "Leader" | "Observe" => put_request("k", "").encode_to_vec(),
        _ => Vec::new(),
    }
}

/// The methods that do not refuse this caller.
async fn open_to(channel: Channel) -> BTreeSet<String> {
    let refusals = ["permission denied", "user name is empty", "requires TLS"];
    methods_without(&refusals, channel, None).await
}

/// Calls every method, and returns those whose first answer has none of these words.
pub(super) async fn methods_without(
    refusals: &[&str],
    mut channel: Channel,
    token: Option<&str>,
) -> BTreeSet<String> {
    let mut open = BTreeSet::new();
    for file in FileDescriptorSet::decode(calamus_proto::etcd::FILE_DESCRIPTOR_SET)
        .unwrap()
        .file
    {
        for (service, method) in file
            .service
            .iter()
            .flat_map(|one| one.method.iter().map(move |method| (one, method)))
        {
            let message = request(method.name());
            let frame =
                Bytes::from([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat());
            let mut call = http::Request::post(format!(
                "/{}.{}/{}",
                file.package(),
                service.name(),
                method.name()
            ));
            if let Some(token) = token {
                call = call.header("token", token);
            }
            let call = call
                .header("content-type", "application/grpc")
                .body(Body::new(Full::new(frame)))
                .unwrap();
            std::future::poll_fn(|cx| channel.poll_ready(cx))
                .await
                .unwrap();
            let (parts, mut body) = channel.call(call).await.unwrap().into_parts();
            let mut said = format!("{:?}", Status::from_header_map(&parts.headers));
            if let Some(frame) = body.frame().await.map(Result::unwrap) {
                said += &format!(
                    "{:?} {:?}",
                    frame.data_ref(),
                    frame.trailers_ref().and_then(Status::from_header_map)
                );
            }
            if !refusals.iter().any(|words| said.contains(words)) {
                open.insert(method.name().to_owned());
            }
        }
    }
    open
}

#[tokio::test]
#[ignore = "long"]
async fn every_call_checks_its_caller() {
    let mut secure = Secure::start(1, &["--etcd"]).await;
    let stranger = secure.add(role("stranger", Some("t"), &[])).await;
    let plain =
        calamus_harness::lazy_channel(&secure.cluster.addresses()[0], calamus_harness::LIMIT)
            .unwrap();
    assert_eq!(open_to(plain).await, BTreeSet::new());

    let mut expected: BTreeSet<_> = OPEN_TO_ALL.map(String::from).into();
    assert_eq!(
        open_to(secure.channel(0, &secure.anonymous())).await,
        expected
    );
    expected.extend(["AuthStatus", "MemberList", "Status"].map(String::from));
    expected.extend(
        ["Grant", "Revoke", "KeepAlive", "TimeToLive", "Leases"].map(|call| format!("Lease{call}")),
    );
    assert_eq!(open_to(secure.channel(0, &stranger)).await, expected);
    secure.end().await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_grant_of_calamus_is_a_permission_of_etcd_until_it_is_revoked() {
    let mut secure = Secure::start(3, &["--etcd"]).await;
    let range = Some(Range {
        prefix: "app/".into(),
        ..Range::default()
    });
    let grant = Grant {
        read: true,
        write: true,
        tree: "$etcd".to_owned(),
        range,
        ..Grant::default()
    };
    let app = AccessRole {
        name: "app".to_owned(),
        grants: vec![grant],
        ..AccessRole::default()
    };
    secure.add(app.clone()).await;
    let leader = secure.cluster.leader().await.unwrap();
    let follower = secure.channel(secure.cluster.others(leader)[0], &secure.anonymous());
    let sign_in = AuthenticateRequest {
        name: "app".to_owned(),
        password: PASSWORD.to_owned(),
    };
    let token = AuthClient::new(follower.clone())
        .authenticate(sign_in)
        .await
        .unwrap()
        .into_inner()
        .token;
    let signed = move |mut request: Request<()>| {
        request
            .metadata_mut()
            .insert("token", token.parse().unwrap());
        Ok(request)
    };
    let mut kv = KvClient::with_interceptor(follower.clone(), signed.clone());
    let watch = futures::stream::iter([watch_request("app/", "app0", 0)]);
    let mut events = WatchClient::with_interceptor(follower, signed)
        .watch(watch)
        .await
        .unwrap()
        .into_inner();
    assert!(!next(&mut events).await.canceled);
    kv.put(put_request("app/k", "v")).await.unwrap();
    assert_eq!(next(&mut events).await.events.len(), 1);
    assert_eq!(
        kv.put(put_request("apple", "v")).await.unwrap_err().code(),
        Code::PermissionDenied
    );

    secure.change(Change::Revoke(app)).await;
    assert_eq!(
        kv.put(put_request("app/k", "v")).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    KvClient::new(secure.channel(leader, &secure.cluster.credentials()))
        .put(put_request("app/k", "secret"))
        .await
        .unwrap();
    let ended = next(&mut events).await;
    assert!(
        ended.canceled
            && ended.events.is_empty()
            && ended.cancel_reason.ends_with("permission denied"),
        "{ended:?}"
    );
    secure.end().await;
}

#[tokio::test]
async fn users_of_etcd_gain_nothing_through_the_own_api() {
    let secure = Secure::start(1, &["--etcd"]).await;
    secure
        .change(Change::Disable(calamus_proto::v1::DisableAccess {}))
        .await;
    let cluster = &secure.cluster;
    let mut auth = AuthClient::new(cluster.nodes()[0].channel());
    for name in ["root", "app"] {
        auth.user_add(pb::AuthUserAddRequest {
            name: name.to_owned(),
            password: "pw".to_owned(),
            ..Default::default()
        })
        .await
        .unwrap();
    }
    auth.user_grant_role(pb::AuthUserGrantRoleRequest {
        user: "root".to_owned(),
        role: "root".to_owned(),
    })
    .await
    .unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    let token = auth
        .authenticate(AuthenticateRequest {
            name: "app".to_owned(),
            password: "pw".to_owned(),
        })
        .await
        .unwrap();
    let mut get = Request::new(calamus_proto::v1::GetRequest {
        tree: "$etcd".to_owned(),
        key: "k".into(),
        ..Default::default()
    });
    get.metadata_mut().insert(
        "authorization",
        format!("Bearer {}", token.get_ref().token).parse().unwrap(),
    );
    let refusal = calamus_proto::v1::kv_client::KvClient::new(cluster.nodes()[0].channel())
        .get(get)
        .await
        .unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied, "{refusal}");
}

#[tokio::test]
async fn a_node_with_certificates_changes_no_user_without_tls() {
    let mut cluster =
        calamus_harness::Cluster::new(Secure::plan(1, &["--etcd", "--allow-plain"])).unwrap();
    cluster.certify_node(0).unwrap();
    cluster.form().await.unwrap();
    let plain =
        calamus_harness::lazy_channel(&cluster.addresses()[0], calamus_harness::LIMIT).unwrap();
    KvClient::new(plain.clone())
        .put(put_request("k", "v"))
        .await
        .unwrap();
    let refusal = AuthClient::new(plain)
        .role_add(pb::AuthRoleAddRequest {
            name: "root".to_owned(),
        })
        .await
        .unwrap_err();
    assert_eq!(super::reason(&refusal), "tls_required");
}

async fn sign_in(channel: &Channel, password: &str) -> Result<String, Status> {
    sign_in_as(channel, "app", password).await
}

async fn sign_in_as(channel: &Channel, user: &str, password: &str) -> Result<String, Status> {
    let request = AuthenticateRequest {
        name: user.to_owned(),
        password: password.to_owned(),
    };
    let signed_in = AuthClient::new(channel.clone())
        .authenticate(request)
        .await?;
    Ok(signed_in.into_inner().token)
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let bearer = format!("Bearer {token}").parse().unwrap();
    request.metadata_mut().insert("authorization", bearer);
    request
}

#[tokio::test]
#[ignore = "long"]
async fn a_token_in_use_outlives_its_expiry_only_in_the_api_of_etcd() {
    let secure = Secure::start(1, &["--etcd", "--token-s", "3"]).await;
    secure.add(role("app", None, &[])).await;
    let channel = secure.channel(0, &secure.anonymous());
    let mut own = calamus_proto::v1::auth_client::AuthClient::new(channel.clone());
    let mut etcd = pb::maintenance_client::MaintenanceClient::new(channel.clone());
    let mut token = sign_in(&channel, PASSWORD).await.unwrap();
    let wait = calamus_harness::Wait::until("only etcd's API takes the token");
    loop {
        let in_own = own.who_am_i(with_token(&token, Default::default())).await;
        let in_etcd = etcd.status(with_token(&token, pb::StatusRequest {})).await;
        if in_etcd.is_err() {
            // A stalled machine has left the token idle.
            token = sign_in(&channel, PASSWORD).await.unwrap();
        } else if let Err(refusal) = in_own {
            assert_eq!(super::reason(&refusal), "bad_token");
            return;
        }
        wait.pause().await.unwrap();
    }
}

#[tokio::test]
async fn a_new_password_may_come_as_a_hash_and_an_empty_one_admits_no_caller() {
    /// The bcrypt hash of `hashed`, in base64.
    const HASH: &str =
        "JDJhJDA0JGFiY2RlZmdoaWprbG1ub3BxcnN0dXUzNjlMWWpKbGVnUWVHRDBDV3NqczU4ZkFTZVBLaldx";
    let secure = Secure::start(1, &["--etcd"]).await;
    secure.add(role("app", None, &[])).await;
    let channel = secure.channel(0, &secure.anonymous());
    let mut admin = AuthClient::new(secure.cluster.nodes()[0].channel());
    let change = |hash: &str| pb::AuthUserChangePasswordRequest {
        name: "app".to_owned(),
        hashed_password: hash.to_owned(),
        ..Default::default()
    };
    sign_in(&channel, "hashed").await.unwrap_err();
    admin.user_change_password(change(HASH)).await.unwrap();
    sign_in(&channel, PASSWORD).await.unwrap_err();
    sign_in(&channel, "hashed").await.unwrap();

    admin.user_change_password(change("")).await.unwrap();
    sign_in(&channel, "hashed").await.unwrap_err();
    sign_in(&channel, "").await.unwrap_err();
}

#[tokio::test]
async fn a_permission_for_all_keys_allows_a_compaction() {
    let secure = Secure::start(1, &["--etcd"]).await;
    let app = secure.add(role("app", None, &[])).await;
    let mut kv = KvClient::new(secure.channel(0, &app));
    let all_keys = authpb::Permission {
        perm_type: authpb::permission::Type::Readwrite.into(),
        key: "\0".into(),
        range_end: "\0".into(),
    };
    let grant = pb::AuthRoleGrantPermissionRequest {
        name: "app".to_owned(),
        perm: Some(all_keys),
    };
    let mut admin = AuthClient::new(secure.cluster.nodes()[0].channel());
    let compaction = pb::CompactionRequest {
        revision: 2,
        physical: false,
    };
    let refusal = kv.compact(compaction).await.unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied);
    admin.role_grant_permission(grant).await.unwrap();
    kv.put(put_request("k", "v")).await.unwrap();
    kv.compact(compaction).await.unwrap();
}

#[tokio::test]
#[ignore = "long"]
async fn a_message_of_the_client_prolongs_its_token_and_an_event_does_not() {
    let secure = Secure::start(1, &["--etcd", "--token-s", "3"]).await;
    // The sign-ins of one user may share a token.
    for user in ["app", "silent", "talking"] {
        secure.add(role(user, Some("$etcd"), &[])).await;
    }
    let channel = secure.channel(0, &secure.anonymous());
    let mut writer = KvClient::new(secure.cluster.nodes()[0].channel());
    let mut own = calamus_proto::v1::auth_client::AuthClient::new(channel.clone());
    let mut etcd = pb::maintenance_client::MaintenanceClient::new(channel.clone());
    // On a stalled machine any token may expire. The attempt is then repeated.
    let wait = calamus_harness::Wait::until("the token of a talking client lives on");
    loop {
        wait.pause().await.unwrap();
        let mut silent = Watcher::start(&channel, "silent").await;
        let mut talking = Watcher::start(&channel, "talking").await;
        if next(&mut silent.responses).await.canceled {
            continue;
        }
        let later = sign_in(&channel, PASSWORD).await.unwrap();
        while own
            .who_am_i(with_token(&later, Default::default()))
            .await
            .is_ok()
        {
            writer.put(put_request("k", "v")).await.unwrap();
            next(&mut silent.responses).await;
            talking
                .requests
                .unbounded_send(watch_request("z", "", 0))
                .unwrap();
            while !next(&mut talking.responses).await.created {}
            wait.pause().await.unwrap();
        }
        let status = |watcher: &Watcher| with_token(&watcher.token, pb::StatusRequest {});
        let refusal = etcd.status(status(&silent)).await.unwrap_err();
        assert_eq!(refusal.code(), Code::Unauthenticated);
        if etcd.status(status(&talking)).await.is_ok() {
            return;
        }
    }
}

/// A client with a token of its own, which watches the key `k`.
struct Watcher {
    token: String,
    requests: futures::channel::mpsc::UnboundedSender<pb::WatchRequest>,
    responses: tonic::Streaming<pb::WatchResponse>,
}

impl Watcher {
    async fn start(channel: &Channel, user: &str) -> Watcher {
        let token = sign_in_as(channel, user, PASSWORD).await.unwrap();
        let (requests, sent) = futures::channel::mpsc::unbounded();
        requests.unbounded_send(watch_request("k", "", 0)).unwrap();
        let opened = WatchClient::new(channel.clone())
            .watch(with_token(&token, sent))
            .await;
        Watcher {
            token,
            requests,
            responses: opened.unwrap().into_inner(),
        }
    }
}

#[tokio::test]
async fn a_token_outlives_a_change_of_roles_but_not_auth_disable() {
    let secure = Secure::start(1, &["--etcd"]).await;
    secure.add(role("app", Some("$etcd"), &[])).await;
    let disable = Change::Disable(calamus_proto::v1::DisableAccess {});
    secure.change(disable).await;
    let mut admin = AuthClient::new(secure.cluster.nodes()[0].channel());
    let root = pb::AuthUserAddRequest {
        name: "root".to_owned(),
        password: "pw".to_owned(),
        ..Default::default()
    };
    let make_root = |user: &str| pb::AuthUserGrantRoleRequest {
        user: user.to_owned(),
        role: "root".to_owned(),
    };
    admin.user_add(root).await.unwrap();
    admin.user_grant_role(make_root("root")).await.unwrap();
    admin.auth_enable(pb::AuthEnableRequest {}).await.unwrap();

    let channel = secure.channel(0, &secure.anonymous());
    let put = async |token: &str| {
        let request = with_token(token, put_request("k", "v"));
        KvClient::new(channel.clone()).put(request).await
    };
    let old = sign_in(&channel, PASSWORD).await.unwrap();
    admin.user_grant_role(make_root("app")).await.unwrap();
    put(&old).await.unwrap();
    admin.auth_disable(pb::AuthDisableRequest {}).await.unwrap();
    put(&old).await.unwrap();
    admin.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    assert_eq!(put(&old).await.unwrap_err().code(), Code::Unauthenticated);

    sign_in(&channel, "a wrong one").await.unwrap_err();
    let new = sign_in(&channel, PASSWORD).await.unwrap();
    sign_in(&channel, PASSWORD).await.unwrap();
    put(&new).await.unwrap();
    assert_eq!(put(&old).await.unwrap_err().code(), Code::Unauthenticated);
}
