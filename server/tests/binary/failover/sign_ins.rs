//! etcd's Go client signs in for each stream, and gives the stream up if that fails with one of
//! etcd's errors.

use calamus_harness::Cluster;
use calamus_proto::etcd::etcdserverpb::auth_client::AuthClient;
use calamus_proto::etcd::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest,
};
use futures::future::join_all;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{channel, form, plan, watch};

const PASSWORD: &str = "secret";

async fn enable_auth(cluster: &Cluster) {
    let mut auth = AuthClient::new(channel(cluster, 0));
    let root = || "root".to_owned();
    auth.user_add(AuthUserAddRequest {
        name: root(),
        password: PASSWORD.to_owned(),
        ..Default::default()
    })
    .await
    .unwrap();
    auth.role_add(AuthRoleAddRequest { name: root() })
        .await
        .unwrap();
    auth.user_grant_role(AuthUserGrantRoleRequest {
        user: root(),
        role: root(),
    })
    .await
    .unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

async fn sign_in(channel: &Channel, password: &str) -> Result<String, Status> {
    let request = AuthenticateRequest {
        name: "root".to_owned(),
        password: password.to_owned(),
    };
    Ok(AuthClient::new(channel.clone())
        .authenticate(request)
        .await?
        .into_inner()
        .token)
}

#[tokio::test]
#[ignore = "long"]
async fn hundreds_of_sign_ins_wait_for_their_turn() {
    let cluster = form(plan(1, &[])).await;
    enable_auth(&cluster).await;
    let to_node = channel(&cluster, 0);
    let tokens = join_all((0..400).map(|_| sign_in(&to_node, PASSWORD))).await;
    let mut tokens: Vec<String> = tokens.into_iter().map(Result::unwrap).collect();
    watch(to_node, &[("token", &tokens.pop().unwrap())]).await;
}

#[tokio::test]
#[ignore = "long"]
async fn queued_guesses_are_delayed_with_an_error_that_passes() {
    const GUESSES: usize = 200;
    let cluster = form(plan(1, &[])).await;
    enable_auth(&cluster).await;
    let to_node = channel(&cluster, 0);
    let refusals = join_all((0..GUESSES).map(|_| sign_in(&to_node, "wrong"))).await;
    let (checked, delayed): (Vec<_>, Vec<_>) = refusals
        .into_iter()
        .map(Result::unwrap_err)
        .partition(|status| status.code() == Code::InvalidArgument);
    // A slow machine may outlast the first delays, but they double.
    assert!(
        (5..20).contains(&checked.len()),
        "{} guesses were checked",
        checked.len()
    );
    for status in delayed {
        assert!(
            status.code() == Code::Unavailable && status.message().starts_with("too many sign-ins"),
            "{status}"
        );
    }
}

#[tokio::test]
#[ignore = "long"]
async fn a_sign_in_waits_for_the_successor_of_a_frozen_leader() {
    let mut cluster = form(plan(3, &[])).await;
    enable_auth(&cluster).await;
    let leader = cluster.leader().await.unwrap();
    cluster.nodes()[leader].freeze().await.unwrap();
    sign_in(&channel(&cluster, cluster.others(leader)[0]), PASSWORD)
        .await
        .unwrap();
}
