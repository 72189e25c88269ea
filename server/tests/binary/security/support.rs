//! The rights that `calamus support` and `calamus replica status --all-databases` need.

use std::process::Output;

use calamus_proto::v1::Privilege;

use super::tenants::create;
use super::{PASSWORD, Secure, role};
use crate::common::{FAILED, calamus, stderr, stdout, wait_for};
use crate::support::Unpacked;

fn by_certificate(secure: &Secure, user: &str, arguments: &[&str]) -> Output {
    let mut command = calamus(arguments);
    command.env("CALAMUS_CERTS", secure.cluster.certs().join(user));
    command.env("CALAMUS_ENDPOINTS", &secure.cluster.addresses()[0]);
    command.output().unwrap()
}

fn by_password(secure: &Secure, user: &str, arguments: &[&str]) -> Output {
    let mut command = calamus(arguments);
    command.env("CALAMUS_CERTS", secure.cluster.certs());
    command.env("CALAMUS_ENDPOINTS", &secure.cluster.addresses()[0]);
    command.env("CALAMUS_USER", user);
    command.env("CALAMUS_PASSWORD", PASSWORD);
    command.output().unwrap()
}

/// Collects until exactly `expected` is missing, because a busy machine may miss more.
fn archive_missing(expected: &[&str], collect: impl Fn() -> Output) -> Unpacked {
    wait_for(&format!("an archive that misses {expected:?}"), || {
        let output = collect();
        assert!(output.status.success(), "{}", stderr(&output));
        Some(Unpacked::of(&output.stdout)).filter(|archive| archive.missing() == expected)
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_right_is_named_and_the_rest_is_collected() {
    const SUPPORT: [&str; 2] = ["support", "-"];
    const TENANT: &str = "the details of the database tenant";
    let secure = Secure::start(1, &[]).await;
    secure.add(role("viewer", None, &[Privilege::Status])).await;
    secure.add(role("app", Some("t"), &[])).await;
    create(&secure.admin, "own", "").await;
    create(&secure.admin, "tenant", "app").await;
    // A new database that gets no call closes within seconds, and the archive then leaves it out.
    for (database, user) in [("own", "admin"), ("tenant", "app")] {
        let listed = by_certificate(&secure, user, &["trees", "--database", database]);
        assert!(listed.status.success(), "{}", stderr(&listed));
    }
    let node = secure.cluster.name(0);

    let archive = archive_missing(&[], || by_certificate(&secure, "admin", &SUPPORT));
    archive.assert_has_folder(&format!("nodes/{node}"));
    archive.assert_has_folder(&format!("databases/own/{node}"));
    archive.assert_has_folder(&format!("databases/tenant/{node}"));
    archive.assert_lacks("PRIVATE KEY");

    let settings = format!("nodes/{node}/settings.json");
    let missing = [&settings, "the details of the database own", TENANT];
    let archive = archive_missing(&missing, || by_password(&secure, "viewer", &SUPPORT));
    archive.assert_has_folder(&format!("nodes/{node}"));
    archive.assert_lacks(PASSWORD);
    let summary = archive.text("summary.txt");
    assert!(summary.contains("the privilege --membership"), "{summary}");
    assert!(summary.contains("support --database tenant"), "{summary}");

    let refused = by_certificate(&secure, "app", &SUPPORT);
    assert_eq!(refused.status.code(), FAILED);
    assert!(refused.stdout.is_empty());
    let message = stderr(&refused);
    assert!(message.contains("the privilege --status"), "{message}");

    let of_tenant = ["support", "-", "--database", "tenant"];
    let archive = archive_missing(&[], || by_certificate(&secure, "app", &of_tenant));
    archive.assert_has_folder(&format!("nodes/{node}"));

    let replicas = wait_for("the replicas are listed", || {
        let output = by_certificate(&secure, "admin", &["replica", "status", "--all-databases"]);
        output.status.success().then(|| stdout(&output))
    });
    assert!(!replicas.contains("is not checked"), "{replicas}");
    let replicas = by_password(&secure, "viewer", &["replica", "status", "--all-databases"]);
    let said = stdout(&replicas) + &stderr(&replicas);
    assert!(said.contains("tenant is not checked"), "{said}");
}
