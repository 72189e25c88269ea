//! `--session FILE` against a fake node.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::data_test::{exit, parse};
use super::fake_test::{Fake, InjectedFault};
use super::*;

async fn run(fake: &Fake, file: &Path, line: &[&str]) -> Result<Exit, Failure> {
    let options = [
        "--session",
        file.to_str().unwrap(),
        "--endpoints",
        &fake.address,
        "--timeout",
        "0.6",
    ];
    execute(parse(&[line, &options].concat()).unwrap()).await
}

fn content(file: &Path) -> Value {
    serde_json::from_slice(&fs::read(file).unwrap()).unwrap()
}

fn unanswered(file: &Path) -> usize {
    content(file)["session"]["unanswered"]
        .as_array()
        .unwrap()
        .len()
}

fn value(fake: &Fake, key: &'static str) -> Option<u64> {
    let state = fake.state.lock().unwrap();
    state
        .map
        .get(&("t".to_owned(), key.into()))
        .map(|(_, version)| *version)
}

/// Makes all further attempts fail in this way, so that the outcome stays unknown.
fn lose(fake: &Fake, end: InjectedFault) {
    fake.state
        .lock()
        .unwrap()
        .faults
        .extend((0..200).map(|_| Some(end)));
}

fn answer_again(fake: &Fake) {
    fake.state.lock().unwrap().faults.clear();
}

#[tokio::test]
async fn a_command_that_is_run_again_after_a_lost_answer_runs_once() {
    let fake = Fake::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("session");
    lose(&fake, InjectedFault::UnknownButDone);
    let failure = run(&fake, &file, &["put", "t", "k", "v"])
        .await
        .unwrap_err();
    assert_eq!(failure.exit, Exit::Unknown);
    assert!(
        failure.to_string().contains("run the same command again"),
        "{failure}"
    );
    assert_eq!(unanswered(&file), 1);
    let first = value(&fake, "k").expect("it ran");

    let other = run(&fake, &file, &["put", "t", "k", "other"])
        .await
        .unwrap_err();
    assert!(other.to_string().contains("another command"), "{other}");
    answer_again(&fake);
    assert_eq!(
        exit(run(&fake, &file, &["put", "t", "k", "v"]).await),
        Exit::Done
    );
    assert_eq!(
        (value(&fake, "k"), unanswered(&file)),
        (Some(first), 0),
        "it did not run again"
    );
    // The result was printed, so the same command now starts a new transaction.
    assert_eq!(
        exit(run(&fake, &file, &["put", "t", "k", "v"]).await),
        Exit::Done
    );
    assert!(value(&fake, "k").unwrap() > first);
    assert_eq!(
        exit(run(&fake, &file, &["del", "t", "k"]).await),
        Exit::Done
    );
    assert_eq!(exit(run(&fake, &file, &["del", "t", "k"]).await), Exit::No);
    assert_eq!(
        fake.state.lock().unwrap().sessions,
        1,
        "the session is used again"
    );
}

#[tokio::test]
async fn an_answer_that_was_not_printed_is_printed_and_nothing_is_sent() {
    let fake = Fake::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("session");
    lose(&fake, InjectedFault::UnknownAndNotDone);
    assert_eq!(
        exit(run(&fake, &file, &["put", "t", "k", "v"]).await),
        Exit::Unknown
    );
    answer_again(&fake);
    // Simulate a crash between recording the answer and printing it.
    let mut noted = content(&file);
    noted["answer"] = json!({ "text": "as noted\n", "txn_id": 5, "exit": 4 });
    fs::write(&file, noted.to_string()).unwrap();
    let before = fake.state.lock().unwrap().txns;
    assert_eq!(
        exit(run(&fake, &file, &["put", "t", "k", "v"]).await),
        Exit::No
    );
    assert_eq!(
        (fake.state.lock().unwrap().txns, unanswered(&file)),
        (before, 0)
    );
    assert_eq!(
        (value(&fake, "k"), &content(&file)["answer"]),
        (None, &Value::Null)
    );
}

#[tokio::test]
async fn a_session_that_expired_is_replaced_unless_something_is_unanswered() {
    let fake = Fake::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("session");
    assert_eq!(
        exit(run(&fake, &file, &["put", "t", "k", "v"]).await),
        Exit::Done
    );
    fake.state.lock().unwrap().expired = 1;
    assert_eq!(
        exit(run(&fake, &file, &["put", "t", "k", "w"]).await),
        Exit::Done
    );
    assert_eq!(fake.state.lock().unwrap().sessions, 2);
    lose(&fake, InjectedFault::UnknownAndNotDone);
    assert_eq!(
        exit(run(&fake, &file, &["put", "t", "k", "x"]).await),
        Exit::Unknown
    );
    answer_again(&fake);
    fake.state.lock().unwrap().expired = 2;
    let failure = run(&fake, &file, &["put", "t", "k", "x"])
        .await
        .unwrap_err();
    assert_eq!(failure.exit, Exit::Unknown);
    assert!(
        failure.to_string().contains("the session has expired"),
        "{failure}"
    );
}

#[tokio::test]
async fn a_malformed_or_locked_file_is_rejected() {
    let fake = Fake::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("session");
    for bad in [
        "",
        "{}",
        "{\"format\": 2, \"session\": {}, \"answer\": null}",
    ] {
        fs::write(&file, bad).unwrap();
        let failure = run(&fake, &file, &["put", "t", "k", "v"])
            .await
            .unwrap_err();
        assert!(failure.to_string().contains("cannot be used"), "{failure}");
    }
    fs::remove_file(&file).unwrap();
    let lock = std::fs::File::create(dir.path().join("session.lock")).unwrap();
    lock.lock().unwrap();
    let failure = run(&fake, &file, &["put", "t", "k", "v"])
        .await
        .unwrap_err();
    assert!(
        failure.to_string().contains("another command uses it"),
        "{failure}"
    );
    assert_eq!(fake.state.lock().unwrap().txns, 0);
}

async fn close(fake: &Fake, file: &Path, more: &[&str]) -> Result<Exit, Failure> {
    let line = [
        "session",
        "close",
        file.to_str().unwrap(),
        "--endpoints",
        &fake.address,
        "--timeout",
        "0.6",
    ];
    execute(parse(&[&line, more].concat()).unwrap()).await
}

#[tokio::test]
async fn close_removes_the_file_unless_a_transaction_is_unanswered() {
    let fake = Fake::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("session");
    let missing = close(&fake, &file, &[]).await.unwrap_err();
    assert!(
        missing.to_string().contains("no such file")
            && fs::read_dir(dir.path()).unwrap().count() == 0,
        "{missing}"
    );
    lose(&fake, InjectedFault::UnknownButDone);
    assert_eq!(
        exit(run(&fake, &file, &["put", "t", "k", "v"]).await),
        Exit::Unknown
    );
    answer_again(&fake);
    let refused = close(&fake, &file, &[]).await.unwrap_err();
    assert!(refused.to_string().contains("was not printed"), "{refused}");
    assert_eq!(
        (unanswered(&file), fake.state.lock().unwrap().expired),
        (1, 0),
        "nothing was changed"
    );
    assert_eq!(
        exit(run(&fake, &file, &["put", "t", "k", "v"]).await),
        Exit::Done
    );
    assert_eq!(exit(close(&fake, &file, &[]).await), Exit::Done);
    assert!(!file.exists() && fake.state.lock().unwrap().expired == 1);
    // The next command opens a new session. `--abandon` closes it despite its unanswered
    // transaction.
    lose(&fake, InjectedFault::UnknownAndNotDone);
    assert_eq!(
        exit(run(&fake, &file, &["put", "t", "k", "w"]).await),
        Exit::Unknown
    );
    answer_again(&fake);
    assert_eq!(exit(close(&fake, &file, &["--abandon"]).await), Exit::Done);
    assert!(!file.exists() && fake.state.lock().unwrap().expired == 2);
}

#[tokio::test]
async fn a_guarded_put_learns_its_outcome_after_a_lost_answer_without_a_file() {
    let fake = Fake::start().await;
    let lost = Some(InjectedFault::UnknownButDone);
    fake.state.lock().unwrap().faults.extend([lost]);
    let line = ["put", "t", "k", "v", "--if-missing"];
    assert_eq!(exit(data_test::run(&fake, &line).await), Exit::Done);
    assert!(fake.state.lock().unwrap().faults.is_empty());
    assert_eq!(exit(data_test::run(&fake, &line).await), Exit::No);
}
