//! Rights between databases: turning access control on, restores, and callers who have not signed in.

use std::process::Output;
use std::time::{Duration, Instant};

use calamus_harness::Wait;
use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::watch_client::WatchClient;
use calamus_proto::v1::watch_request::Start;
use calamus_proto::v1::{
    CreateDatabaseRequest, DatabaseSource, NewPassword, Privilege, UserChange, WatchNow,
    WatchRequest,
};
use tonic::body::Body;
use tonic::codegen::{Service, http};

use super::tenants::{channel, create, sign_in};
use super::walk::{all_paths, error_of};
use super::{PASSWORD, Secure, reason, role};
use crate::common::{BackupBed, calamus, stderr, stdout, text};

impl Secure {
    /// Runs a command with the certificate of a user or a node.
    fn attempt(&self, who: &str, line: &str) -> Output {
        let words: Vec<_> = line.split_whitespace().collect();
        let mut command = calamus(&words);
        command.env("CALAMUS_CERTS", self.cluster.certs().join(who));
        command.env("CALAMUS_ENDPOINTS", &self.cluster.addresses()[0]);
        command.output().unwrap()
    }

    /// Returns what a successful command has printed, with its warnings.
    #[track_caller]
    fn says(&self, who: &str, line: &str) -> String {
        let output = self.attempt(who, line);
        assert!(output.status.success(), "{line}: {output:?}");
        stdout(&output) + &stderr(&output)
    }

    #[track_caller]
    fn refuses(&self, who: &str, line: &str, why: &str) {
        let output = self.attempt(who, line);
        let is_refused = !output.status.success() && stderr(&output).contains(why);
        assert!(is_refused, "{line}: {output:?}");
    }

    async fn open_databases(&self) -> Vec<String> {
        let mut all = self.admin.databases().await.unwrap();
        all.retain(|info| info.copies.iter().any(|copy| copy.is_open));
        all.into_iter().map(|info| info.name).collect()
    }

    async fn wait_until_all_are_closed(&self) {
        let wait = Wait::until("all databases are closed");
        while !self.open_databases().await.is_empty() {
            wait.pause().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn no_database_stays_open_in_silence_and_no_restore_gives_one_away() {
    let bed = BackupBed::new("");
    let flags = ["--config", text(&bed.config), "--database-idle-s", "1"];
    let mut secure = Secure::start(1, &flags).await;
    let on_call = [Privilege::Status, Privilege::Backup, Privilege::Membership];
    let eve = secure.add(role("eve", None, &on_call)).await;
    secure.says("admin", "auth disable");
    create(&secure.admin, "hr", "").await;
    create(&secure.admin, "own", "eve").await;
    secure.says("admin", "put wages anna 4200 --database hr");
    let address = &secure.cluster.addresses()[0];
    let back_up = format!("backup full --target near --node {address} --database hr");
    secure.says("admin", &back_up);
    secure.wait_until_all_are_closed().await;

    assert!(
        !secure
            .says("admin", "database list")
            .contains("access control")
    );
    for command in ["auth enable", "database list", "cluster status"] {
        let said = secure.says("admin", command);
        assert!(said.contains("access control is off in hr, so"), "{said}");
    }
    let restore = |name: &str| format!("restore --as {name} --target near --database hr");
    let read = |name: &str| format!("get wages anna --database {name}");
    secure.says("eve", &restore("while-open"));
    secure.says("eve", &read("while-open"));

    for _ in 0..2 {
        let said = secure.says("admin", "auth enable --all-databases");
        assert!(!said.contains("warning"), "{said}");
    }
    secure.refuses("eve", &read("hr"), "not a user");
    secure.refuses("admin", &read("own"), "not a user");

    // The only backup is from before the first user.
    secure.refuses("eve", &restore("early"), "a node's certificate");
    let node = secure.cluster.name(0);
    secure.says(node, &format!("{} --admin eve", restore("by-node")));
    secure.says("eve", &read("by-node"));

    secure.says("admin", &back_up);
    let id = secure.admin.database_info("hr").await.unwrap().id;
    let creator = secure.client(eve).await;
    let folder = format!("hr.{id}");
    for (name, database, admin) in [("a", "hr", ""), ("b", &id, "eve"), ("c", &folder, "")] {
        let mut source = DatabaseSource::default();
        source.target = "near".to_owned();
        source.database = database.to_owned();
        let mut request = CreateDatabaseRequest::default();
        request.name = name.to_owned();
        request.admin = admin.to_owned();
        request.source = Some(source);
        creator.create_database(request).await.unwrap();
        secure.refuses("eve", &read(name), "not a user");
        assert!(secure.says("admin", &read(name)).contains("4200"));
    }

    // A deleted database cannot say that it had no access control.
    secure.says("admin", "auth disable --database hr");
    secure.says("admin", &back_up);
    secure.says("admin", "auth enable --database hr");
    secure.says("eve", "database drop hr --keep 0 --yes");
    let wait = Wait::until("it is deleted");
    while secure.admin.database_info(&id).await.is_ok() {
        wait.pause().await.unwrap();
    }
    secure.refuses("eve", &restore("late"), "a node's certificate");

    // Neither an open `default` nor an open database with the same name and id speaks for it.
    secure.says("admin", "auth disable");
    secure.refuses("eve", &restore("while-off"), "a node's certificate");
    let mut request = CreateDatabaseRequest::default();
    request.name = "hr".to_owned();
    request.id = id;
    creator.create_database(request).await.unwrap();
    secure.says("admin", "auth enable");
    let listed = secure.says("admin", "database list");
    assert!(listed.contains("access control is off in hr"), "{listed}");
    secure.refuses("eve", &restore("same-id"), "a node's certificate");
    secure.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_caller_who_has_not_signed_in_opens_a_database_only_for_a_trial() {
    // The node has one trial at a time.
    let flags = ["--database-idle-s", "1", "--open-databases", "8"];
    let mut secure = Secure::start(1, &flags).await;
    let with_password = UserChange {
        name: "admin".to_owned(),
        password: Some(NewPassword {
            text: PASSWORD.to_owned(),
        }),
        ..UserChange::default()
    };
    secure.change(Change::ChangeUser(with_password)).await;
    for name in ["a", "b", "c"] {
        create(&secure.admin, name, "").await;
    }
    let token = sign_in(&secure, "a", "admin").await.unwrap();
    secure.wait_until_all_are_closed().await;
    call_without_credentials(&secure).await;
    assert!(secure.open_databases().await.is_empty());

    // A token opens its database, and its stream keeps that open through all that follows.
    let anonymous = secure.anonymous();
    let mut request = tonic::Request::new(WatchRequest {
        start: Some(Start::Now(WatchNow {})),
        ..WatchRequest::default()
    });
    let bearer = format!("Bearer {token}").parse().unwrap();
    request.metadata_mut().insert("authorization", bearer);
    let mut watcher = WatchClient::new(channel(&secure, &anonymous, "a"));
    let watch = watcher.watch(request).await.unwrap();

    let began = Instant::now();
    let refusal = sign_in(&secure, "b", "nobody").await.unwrap_err();
    assert_eq!(reason(&refusal), "bad_credentials");
    sign_in(&secure, "c", "admin").await.unwrap();
    let has_waited = began.elapsed() > Duration::from_secs(3);
    assert!(has_waited, "two trials have run at once");

    let wait = Wait::until("calls without credentials keep nothing open");
    while secure.open_databases().await != ["a"] {
        let to_c = channel(&secure, &anonymous, "c");
        error_of(to_c, None, "/calamus.v1.Kv/Get", &[])
            .await
            .unwrap();
        wait.pause().await.unwrap();
    }
    drop(watch);
    secure.end().await;
}

/// Makes every call but the sign-in, and loads the pages that need no user.
async fn call_without_credentials(secure: &Secure) {
    let mut to_a = channel(secure, &secure.anonymous(), "a");
    for path in all_paths() {
        if path.ends_with("/SignIn") || path.contains(".Raft/") {
            continue;
        }
        let refusal = error_of(to_a.clone(), None, &path, &[]).await;
        let expected = (!path.contains(".Health/")).then_some("not_signed_in");
        assert_eq!(refusal.as_ref().map(reason).as_deref(), expected, "{path}");
    }
    for page in ["/", "/livez", "/readyz"] {
        let request = http::Request::get(page).body(Body::empty()).unwrap();
        std::future::poll_fn(|cx| to_a.poll_ready(cx))
            .await
            .unwrap();
        assert_eq!(to_a.call(request).await.unwrap().status(), 200, "{page}");
    }
}
