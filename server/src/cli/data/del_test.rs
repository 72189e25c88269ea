//! `calamus del` of a range, against a node over a plain map.

use clap::Parser;

use super::fake_test::{End, Fake};
use super::*;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    del: del::DelArgs,
}

async fn del(fake: &Fake, line: &[&str]) -> Result<Exit, Failure> {
    let options = ["--endpoints", &fake.address, "--timeout", "1"];
    del::run(Line::try_parse_from([&["del", "t"], line, &options].concat()).unwrap().del).await
}

/// A node with 95 keys, which deletes ten of them at a time.
async fn filled() -> Fake {
    let fake = Fake::start().await;
    let mut state = fake.state.lock().unwrap();
    state.range_part = 10;
    state.map.extend((0..95).map(|key| (("t".to_owned(), format!("k{key:02}").into()), ("v".into(), 1))));
    drop(state);
    fake
}

fn left(fake: &Fake) -> (usize, u64) {
    let mut state = fake.state.lock().unwrap();
    (state.map.len(), std::mem::take(&mut state.txns))
}

#[tokio::test]
async fn a_range_goes_in_parts_unless_it_is_to_go_at_once() {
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
async fn what_ends_before_the_end_says_how_far_it_is_and_the_same_command_deletes_the_rest() {
    let fake = filled().await;
    fake.state.lock().unwrap().refuse_after = Some(3);
    let failure = del(&fake, &["--all"]).await.unwrap_err();
    assert_eq!((failure.exit, left(&fake).0), (Exit::Unknown, 65));
    let text = failure.to_string();
    assert!(text.contains("stopped after 30 keys") && text.contains("run the same command again"), "{text}");
    fake.state.lock().unwrap().refuse_after = None;
    assert_eq!(del(&fake, &["--all"]).await, Ok(Exit::Done));
    assert_eq!(left(&fake), (0, 7));
}

#[tokio::test]
async fn a_lost_answer_does_not_end_it() {
    let fake = filled().await;
    fake.state.lock().unwrap().ends.extend([None, Some(End::UnknownButDone), Some(End::UnknownAndNotDone)]);
    assert_eq!(del(&fake, &["--all"]).await, Ok(Exit::Done));
    assert_eq!(left(&fake).0, 0);
}

#[tokio::test]
async fn nothing_deleted_and_refused_is_not_committed() {
    let fake = filled().await;
    fake.state.lock().unwrap().refuse_after = Some(0);
    let failure = del(&fake, &["--all"]).await.unwrap_err();
    assert!(failure.exit == Exit::Failed && failure.to_string().contains("nothing was changed"), "{failure}");
}

#[tokio::test]
async fn a_delete_outside_a_session_is_never_sent_twice() {
    let fake = filled().await;
    fake.state.lock().unwrap().ends.push_back(Some(End::UnknownButDone));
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
    let client = Client::connect([&fake.address], Options::default()).await.unwrap();
    let mut delete = client.delete_range("t", calamus_client::range::all());
    delete.next_part().await.unwrap();
    fake.state.lock().unwrap().expired = 1;
    delete.next_part().await.unwrap_err();
    assert_eq!(delete.finish().await.unwrap(), 95);
}
