//! Range deletes against a fake node.

use calamus_client::{Client, Options};

use super::data_test::parse;
use super::fake_test::{Fake, InjectedFault};
use super::*;

async fn del(fake: &Fake, line: &[&str]) -> Result<Exit, Failure> {
    let options = ["--endpoints", &fake.address, "--timeout", "1"];
    execute(parse(&[&["del", "t"], line, &options].concat()).unwrap()).await
}

/// A node with 95 keys, which splits ranges into parts of ten.
async fn filled() -> Fake {
    let fake = Fake::start().await;
    let mut state = fake.state.lock().unwrap();
    state.range_part = 10;
    state.map.extend((0..95).map(|key| {
        (
            ("t".to_owned(), format!("k{key:02}").into()),
            ("v".into(), 1),
        )
    }));
    drop(state);
    fake
}

fn left(fake: &Fake) -> (usize, u64) {
    let mut state = fake.state.lock().unwrap();
    (state.map.len(), std::mem::take(&mut state.txns))
}

#[tokio::test]
async fn a_range_is_deleted_in_parts_unless_atomic() {
    for (line, expected) in [
        (&["--all"][..], (0, 10)),
        (&["--prefix", "k1"], (85, 1)),
        (&["--from", "k10", "--to", "k41"], (64, 4)),
        (&["--prefix", "none"], (95, 1)),
        (&["--all", "--atomic"], (0, 1)),
    ] {
        let fake = filled().await;
        assert_eq!(del(&fake, line).await, Ok(Exit::Done), "{line:?}");
        assert_eq!(left(&fake), expected, "{line:?}");
    }
}

#[tokio::test]
async fn a_failed_delete_reports_its_progress_and_the_same_command_deletes_the_rest() {
    let fake = filled().await;
    fake.state.lock().unwrap().refuse_after = Some(3);
    let failure = del(&fake, &["--all"]).await.unwrap_err();
    assert_eq!((failure.exit, left(&fake).0), (Exit::Unknown, 65));
    let text = failure.to_string();
    assert!(
        text.contains("stopped after 30 keys") && text.contains("run the same command again"),
        "{text}"
    );
    fake.state.lock().unwrap().refuse_after = None;
    assert_eq!(del(&fake, &["--all"]).await, Ok(Exit::Done));
    assert_eq!(left(&fake), (0, 7));
}

#[tokio::test]
async fn a_delete_survives_a_lost_response() {
    let fake = filled().await;
    fake.state.lock().unwrap().faults.extend([
        None,
        Some(InjectedFault::UnknownButDone),
        Some(InjectedFault::UnknownAndNotDone),
    ]);
    assert_eq!(del(&fake, &["--all"]).await, Ok(Exit::Done));
    assert_eq!(left(&fake).0, 0);
}

#[tokio::test]
async fn a_rejected_first_part_is_not_committed() {
    let fake = filled().await;
    fake.state.lock().unwrap().refuse_after = Some(0);
    let failure = del(&fake, &["--all"]).await.unwrap_err();
    assert!(
        failure.exit == Exit::Failed && failure.to_string().contains("nothing was changed"),
        "{failure}"
    );
}

#[tokio::test]
async fn a_delete_outside_a_session_is_never_sent_twice() {
    let fake = filled().await;
    fake.state
        .lock()
        .unwrap()
        .faults
        .push_back(Some(InjectedFault::UnknownButDone));
    let failure = del(&fake, &["--prefix", "k1"]).await.unwrap_err();
    assert_eq!((failure.exit, left(&fake)), (Exit::Unknown, (85, 1)));
}

#[tokio::test]
async fn a_node_that_cannot_split_deletes_the_range_at_once() {
    let fake = filled().await;
    fake.state.lock().unwrap().range_part = 0;
    assert_eq!(del(&fake, &["--all"]).await, Ok(Exit::Done));
    assert_eq!(left(&fake), (0, 1));
}

#[tokio::test]
async fn a_delete_whose_session_has_expired_continues_in_another() {
    let fake = filled().await;
    let client = Client::connect([&fake.address], Options::default())
        .await
        .unwrap();
    let mut delete = client.tree("t").delete_range(..);
    delete.next_part().await.unwrap();
    fake.state.lock().unwrap().expired = 1;
    delete.next_part().await.unwrap_err();
    assert_eq!(delete.finish().await.unwrap(), 95);
}

#[tokio::test]
async fn a_flag_in_the_place_of_a_bound_deletes_nothing() {
    let fake = filled().await;
    for flag in ["--to", "--json", "--database=shop", "--help", "-h"] {
        let failure = del(&fake, &["--from", flag]).await.unwrap_err();
        assert_eq!((failure.exit, left(&fake)), (Exit::Usage, (95, 0)));
    }
    for key in ["-5", "--key"] {
        assert_eq!(del(&fake, &["--prefix", key]).await, Ok(Exit::Done));
    }
}

#[test]
fn a_null_bound_does_not_delete_a_whole_tree() {
    for (bounds, is_accepted) in [
        (r#", "prefix": null"#, false),
        (r#", "start": null, "end_hex": null"#, false),
        (r#", "prefx": "a""#, false),
        (r#", "prefix": null, "prefix_hex": "ff", "end": null"#, true),
        (r#", "start": null, "end": 7"#, true),
        ("", true),
    ] {
        let text = format!(r#"{{"operations": [{{"delete_range": {{"tree": "t"{bounds}}}}}]}}"#);
        let parsed = txn::parse("in", text.as_bytes());
        assert_eq!(parsed.is_ok(), is_accepted, "{bounds}");
    }
}
