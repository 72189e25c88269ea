//! A caller who has not signed in opens no database, and each right credential still does.

use bytes::Bytes;
use calamus_client::Credentials;
use calamus_harness::Wait;
use calamus_proto::etcd::etcdserverpb as etcd;
use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::watch_client::WatchClient;
use calamus_proto::v1::watch_request::Start;
use calamus_proto::v1::{NewPassword, UserChange, WatchNow, WatchRequest};
use http_body_util::{BodyExt, Full};
use prost::Message;
use rustix::process::Signal;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

use super::tenants::{channel, create, sign_in};
use super::walk::{all_paths, error_of};
use super::{PASSWORD, Secure, reason};

const FLAGS: [&str; 3] = ["--database-idle-s", "1", "--etcd-v2"];
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
/// The base64 of a bcrypt hash of `U*U`, from the test vectors of Openwall.
const HASH: &str =
    "JDJhJDA1JENDQ0NDQ0NDQ0NDQ0NDQ0NDQ0NDQy5FNVlQTzlrbXl1Ukd5aDBYb3VRWWI0WU1KS3Z5T2VX";
/// The user `admin` with [`PASSWORD`], and with a wrong one.
const RIGHT_BASIC: &str = "Basic YWRtaW46b3BlbiBzZXNhbWUsIHBsZWFzZQ==";
const WRONG_BASIC: &str = "Basic YWRtaW46eA==";

fn password_for_admin() -> Change {
    Change::ChangeUser(UserChange {
        name: "admin".to_owned(),
        password: Some(NewPassword {
            text: PASSWORD.to_owned(),
        }),
        ..UserChange::default()
    })
}

fn admin_of(secure: &Secure) -> Credentials {
    Credentials::from_dir(secure.cluster.certs().join("admin")).unwrap()
}

fn etcd_sign_in(name: &str, password: &str) -> Vec<u8> {
    let request = etcd::AuthenticateRequest {
        name: name.to_owned(),
        password: password.to_owned(),
    };
    request.encode_to_vec()
}

/// Returns the status and the text of a page. A request with a body is a POST.
async fn page(mut channel: Channel, path: &str, authorization: &str, body: &str) -> (u16, String) {
    let method = if body.is_empty() { "GET" } else { "POST" };
    let mut request = http::Request::builder().method(method).uri(path);
    if !authorization.is_empty() {
        request = request.header("authorization", authorization);
    }
    let body = Body::new(Full::new(Bytes::from(body.to_owned())));
    std::future::poll_fn(|cx| channel.poll_ready(cx))
        .await
        .unwrap();
    let response = channel.call(request.body(body).unwrap()).await.unwrap();
    let status = response.status().as_u16();
    let content = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8_lossy(&content).into_owned())
}

async fn unverified_openings(secure: &Secure) -> f64 {
    metric(secure, "calamus_databases_unverified_openings_total ").await
}

async fn denied_calls(secure: &Secure) -> f64 {
    let series = r#"calamus_databases_refused_calls_total{result="denied"} "#;
    metric(secure, series).await
}

async fn metric(secure: &Secure, name: &str) -> f64 {
    let (_, metrics) = page(secure.channel(0, &admin_of(secure)), "/metrics", "", "").await;
    let value = metrics.lines().find_map(|line| line.strip_prefix(name));
    value.expect(&metrics).parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn only_a_right_password_or_token_opens_a_database_also_after_a_restart() {
    let mut secure = Secure::start(1, &FLAGS).await;
    secure.change(password_for_admin()).await;
    let names = ["token", "own", "hashed", "json", "basic"];
    futures::future::join_all(names.map(|name| create(&secure.admin, name, ""))).await;
    let token = sign_in(&secure, "token", "admin").await.unwrap();
    let with_hash = etcd::AuthUserAddRequest {
        name: "old".to_owned(),
        hashed_password: HASH.to_owned(),
        ..Default::default()
    };
    let as_admin = channel(&secure, &admin_of(&secure), "hashed");
    etcd::auth_client::AuthClient::new(as_admin)
        .user_add(with_hash)
        .await
        .unwrap();
    secure.wait_until_all_are_closed().await;
    call_as_stranger(&secure, "hashed", &token).await;

    secure.cluster.kill(0);
    secure.cluster.restart(0).unwrap();
    secure.cluster.ready(0).await.unwrap();
    call_as_stranger(&secure, "hashed", &token).await;

    // The node counts each refusal for a closed database once, in both APIs.
    for path in ["/calamus.v1.Kv/Get", "/etcdserverpb.KV/Range"] {
        let before = denied_calls(&secure).await;
        let closed = channel(&secure, &secure.anonymous(), "hashed");
        error_of(closed, None, path, &[]).await.unwrap();
        assert_eq!(denied_calls(&secure).await, before + 1.0, "{path}");
    }

    // A token opens its database, and its stream keeps that open through all that follows.
    let to = |name: &str| channel(&secure, &secure.anonymous(), name);
    let mut request = tonic::Request::new(WatchRequest {
        start: Some(Start::Now(WatchNow {})),
        ..WatchRequest::default()
    });
    let bearer = format!("Bearer {token}").parse().unwrap();
    request.metadata_mut().insert("authorization", bearer);
    let mut watcher = WatchClient::new(to("token"));
    let watch = watcher.watch(request).await.unwrap();

    sign_in(&secure, "own", "admin").await.unwrap();
    let refusal = error_of(
        to("hashed"),
        None,
        AUTHENTICATE,
        &etcd_sign_in("old", "U*U"),
    )
    .await;
    assert!(refusal.is_none(), "{refusal:?}");
    let json = format!(r#"{{"name": "admin", "password": "{PASSWORD}"}}"#);
    let (status, text) = page(to("json"), "/v3/auth/authenticate", "", &json).await;
    assert_eq!(status, 200, "{text}");
    let (_, text) = page(to("basic"), "/v2/keys/k", RIGHT_BASIC, "").await;
    assert!(text.contains("Key not found"), "{text}");

    let wait = Wait::until("calls with a wrong token keep nothing open");
    while secure.open_databases().await != ["token"] {
        error_of(to("own"), Some(&token), "/calamus.v1.Kv/Get", &[])
            .await
            .unwrap();
        wait.pause().await.unwrap();
    }
    assert_eq!(unverified_openings(&secure).await, 0.0);
    drop(watch);
    secure.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_closed_copy_that_has_missed_a_new_password_catches_up_once() {
    let mut secure = Secure::start(3, &FLAGS).await;
    create(&secure.admin, "a", "").await;
    secure.wait_until_all_are_closed().await;
    secure.cluster.terminate(0, Signal::TERM).await.unwrap();
    let admin = secure.client(admin_of(&secure).for_database("a")).await;
    admin
        .cluster()
        .change_access(password_for_admin())
        .await
        .unwrap();
    let wait = Wait::until("the leader is listed");
    let leader = loop {
        // The database may have closed again.
        admin.cluster().access().await.unwrap();
        let info = secure.admin.database_info("a").await.unwrap();
        if let Some(node) = (1..3).find(|node| secure.cluster.name(*node) == info.leader) {
            break node;
        }
        wait.pause().await.unwrap();
    };
    drop(admin);
    secure.wait_until_all_are_closed().await;

    // Only the last leader knows that the first copy lags, and would open it unasked.
    secure.cluster.kill(leader);
    secure.cluster.restart(0).unwrap();
    secure.cluster.ready(0).await.unwrap();
    sign_in(&secure, "a", "admin").await.unwrap();
    secure.wait_until_all_are_closed().await;
    call_as_stranger(&secure, "a", "00").await;
    assert_eq!(unverified_openings(&secure).await, 1.0);

    let follower = 3 - leader;
    secure.cluster.kill(follower);
    let to = channel(&secure, &secure.anonymous(), "a");
    let message = etcd_sign_in("new", "x");
    let error = error_of(to, None, AUTHENTICATE, &message).await.unwrap();
    assert_eq!(error.code(), tonic::Code::Unavailable, "{error:?}");
}

/// Makes every call and loads the pages without a right credential. All databases must stay closed.
async fn call_as_stranger(secure: &Secure, database: &str, wrong_token: &str) {
    let mut to = channel(secure, &secure.anonymous(), database);
    for path in all_paths() {
        if path.contains(".Raft/") {
            continue;
        }
        for (token, usual) in [(None, "not_signed_in"), (Some(wrong_token), "bad_token")] {
            let refusal = error_of(to.clone(), token, &path, &[]).await;
            let expected = if path.contains(".Health/") {
                None
            } else if path.ends_with("/SignIn") {
                Some("bad_credentials")
            } else {
                Some(usual)
            };
            assert_eq!(refusal.as_ref().map(reason).as_deref(), expected, "{path}");
        }
    }
    let range = "/etcdserverpb.KV/Range";
    for (path, token, message, words) in [
        (range, None, Vec::new(), "user name is empty"),
        (range, Some(wrong_token), Vec::new(), "invalid auth token"),
        (
            AUTHENTICATE,
            None,
            etcd_sign_in("old", "x"),
            "authentication failed",
        ),
    ] {
        let refusal = error_of(to.clone(), token, path, &message).await.unwrap();
        assert!(refusal.message().contains(words), "{refusal:?}");
    }
    // A caller without TLS does not even learn whether the database exists.
    for name in [database, "missing"] {
        let plain = channel(secure, &Credentials::default(), name);
        let refusal = error_of(plain, None, "/calamus.v1.Kv/Get", &[]).await;
        assert_eq!(reason(&refusal.unwrap()), "tls_required", "{name}");
    }
    let json = r#"{"name": "admin", "password": "x"}"#;
    for (path, authorization, body, expected) in [
        ("/", "", "", 200),
        ("/livez", "", "", 200),
        ("/version", "", "", 200),
        ("/v3/auth/authenticate", "", json, 400),
        ("/v3/kv/range", wrong_token, "{}", 401),
        ("/v2/keys/k", WRONG_BASIC, "", 401),
        ("/readyz", "", "", 200),
        ("/health", "", "", 200),
    ] {
        let (status, text) = page(to.clone(), path, authorization, body).await;
        assert_eq!(status, expected, "{path}: {text}");
    }
    let from_site = http::Request::post("/v3/auth/authenticate")
        .header("origin", "https://other.example")
        .body(Body::new(Full::new(Bytes::from(json))))
        .unwrap();
    std::future::poll_fn(|cx| to.poll_ready(cx)).await.unwrap();
    assert_eq!(to.call(from_site).await.unwrap().status(), 403);
    assert_eq!(secure.open_databases().await, [""; 0]);
}
