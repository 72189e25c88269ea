//! What a user of `default` can do with another database, and that it cannot read one.

use std::collections::BTreeSet;

use calamus_harness::Wait;
use calamus_proto::v1::{CreateDatabaseRequest, DatabaseSource, Privilege};
use calamus_tls::{ClientAuthorities, files};
use serde_json::Value;
use tonic::Code;

use super::identities::{Tenant, USER, assert_ends, paths_of_both_apis, put, watch};
use super::tenants::{channel, create};
use super::walk::error_of;
use super::{Secure, role};
use crate::common::{BackupBed, stdout, text, wait_for};

/// None of these shows a key or a value.
const CALLS_OF_OPERATORS: [&str; 10] = [
    "Backup/DescribeBackups",
    "Backup/List",
    "Backup/Run",
    "Backup/Status",
    "Cluster/Health",
    "Cluster/Status",
    "History/Read",
    "Monitor/Activity",
    "Replicas/List",
    "Versions/Describe",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_operator_sees_and_backs_up_a_tenant_and_reads_nothing() {
    let bed = BackupBed::new("");
    let mut secure = Secure::start(1, &["--etcd", "--config", text(&bed.config)]).await;
    let red = Tenant::new(&secure, "red");
    secure.says("admin", &format!("database create red {}", red.flags()));
    create(&secure.admin, "blue", "bob").await;
    secure.says(text(&red.client), "put secrets db hunter2 --database red");

    let admin = secure.cluster.certify_user("admin").unwrap();
    let mut passed = BTreeSet::new();
    for path in paths_of_both_apis() {
        let error = error_of(channel(&secure, &admin, "red"), None, &path, &[]).await;
        let is_refused = error.is_some_and(|error| error.code() == Code::PermissionDenied);
        if !is_refused && !path.contains(".Raft/") {
            passed.insert(path.rsplit('.').next().unwrap().to_owned());
        }
    }
    assert_eq!(passed, CALLS_OF_OPERATORS.map(String::from).into());

    secure.add(role("viewer", None, &[Privilege::Status])).await;
    secure.add(role("saver", None, &[Privilege::Backup])).await;
    let node = &secure.cluster.addresses()[0];
    for (name, refusal) in [("red", "an authority of its own"), ("blue", "not a user")] {
        let back_up = format!("backup full --target near --node {node} --database {name}");
        secure.says("viewer", &format!("cluster status --database {name}"));
        secure.refuses("viewer", &back_up, refusal);
        secure.says("saver", &back_up);
        secure.refuses(
            "admin",
            &format!("get secrets db --database {name}"),
            refusal,
        );
        secure.refuses(
            "admin",
            &format!("database dump - --database {name}"),
            refusal,
        );
    }

    // An authority of the operator's would open a restored copy.
    let own = Tenant::new(&secure, "of-operator");
    let pem = files::read(&own.ca_file).unwrap();
    let authorities = ClientAuthorities::from_pem(&own.ca_file, &pem).unwrap();
    let mut source = DatabaseSource::default();
    source.target = "near".to_owned();
    source.database = "red".to_owned();
    let mut request = CreateDatabaseRequest::default();
    request.name = "copy".to_owned();
    request.admin = USER.to_owned();
    request.source = Some(source);
    request.client_authorities = authorities.to_der().into_iter().map(Into::into).collect();
    let refusal = secure.admin.create_database(request).await.unwrap_err();
    assert_eq!(refusal.failure().reason, "permission_denied");

    // A copy keeps the authority, so the name in a certificate of the cluster opens nothing.
    secure.says("admin", "restore --as copy --target near --database red");
    secure.cluster.certify_user(USER).unwrap();
    let read = "get secrets db --database copy";
    secure.refuses(USER, read, "an authority of its own");
    assert!(secure.says(text(&red.client), read).contains("hunter2"));

    secure.says("admin", "database rewind red --to 0s --yes");
    assert!(
        secure
            .says(text(&red.client), "get secrets db --database red")
            .contains("hunter2")
    );
    secure.says("admin", "user remove saver");
    let back_up = format!("backup full --target near --node {node} --database blue");
    secure.refuses("saver", &back_up, "not a user");
    secure.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_operator_lists_ends_and_keeps_out_the_clients_of_one_database() {
    let mut secure = Secure::start(2, &["--etcd"]).await;
    secure.says("admin", "database create red --nodes n2 --admin ann");
    secure.says("admin", "database create blue --admin ann");
    let [ann, eve] = ["ann", "eve"].map(|name| secure.cluster.certify_user(name).unwrap());
    secure.says("ann", "user add eve --role admin --database red");
    let in_red = |node, user: &calamus_client::Credentials| {
        secure.channel(node, &user.clone().for_database("red"))
    };
    let forwarded = watch(in_red(0, &ann)).await.unwrap();
    let direct = watch(in_red(1, &ann)).await.unwrap();
    let of_eve = watch(in_red(1, &eve)).await.unwrap();
    let in_blue = channel(&secure, &ann, "blue");
    let _of_blue = watch(in_blue.clone()).await.unwrap();

    // Each row is a node, a user and whether it is forwarded.
    let listed = |database: &str| {
        let line = format!("database connections {database} --json");
        let document = wait_for("all nodes answer", || {
            let output = stdout(&secure.attempt("admin", &line));
            let found: Value = serde_json::from_str(&output).unwrap();
            let all_answer = found["unconfirmed"].as_array().unwrap().is_empty();
            all_answer.then_some(found)
        });
        let mut clients = document["clients"].as_array().unwrap().clone();
        clients.retain(|one| one["calls"] != 0);
        let row = |one: &Value| format!("{} {} {}", one["node"], one["user"], one["forwarded"]);
        let rows: BTreeSet<String> = clients
            .iter()
            .map(|one| row(one).replace('"', ""))
            .collect();
        Vec::from_iter(rows)
    };
    let of_ann = ["n1 ann false", "n2 ann false", "n2 ann true"];
    assert_eq!(listed("red"), [&of_ann[..], &["n2 eve false"]].concat());
    secure.says("admin", "database disconnect red --from 192.0.2.1");
    secure.says("admin", "database disconnect red --of-user eve");
    assert_ends(of_eve).await;
    assert_eq!(listed("red"), of_ann);

    assert!(
        secure
            .says("admin", "database suspend red")
            .contains("is suspended")
    );
    assert_ends(forwarded).await;
    assert_ends(direct).await;
    for node in 0..2 {
        let refusal = put(in_red(node, &ann)).await.unwrap_err();
        assert!(refusal.message().contains("is suspended"), "{refusal}");
    }
    secure.refuses("ann", "put t k v --database red", "is suspended");
    assert!(secure.says("admin", "database list").contains("suspended"));
    assert_eq!(listed("blue"), ["n1 ann false"]);
    put(in_blue).await.unwrap();

    secure.says("admin", "database resume red");
    for node in 0..2 {
        put(in_red(node, &ann)).await.unwrap();
    }

    secure.refuses("admin", "database set red --copies 2", "--unpin");
    secure.refuses("admin", "database set blue --copies 3", "1 to 2");
    secure.refuses(
        "admin",
        "database set blue --etcd-port 9",
        "no node listens on 9",
    );
    secure.refuses(
        "admin",
        "database create green --etcd-port 9",
        "no node listens on 9",
    );
    for copies in [1, 2] {
        let wait = Wait::until("the database has its copies");
        secure.says("admin", &format!("database set blue --copies {copies}"));
        loop {
            let info = secure.admin.database_info("blue").await.unwrap();
            if info.copies.len() == copies && !info.is_moving {
                break;
            }
            wait.pause().await.unwrap();
        }
        secure.says("ann", "put t k v --database blue");
    }
    secure.end().await;
}
