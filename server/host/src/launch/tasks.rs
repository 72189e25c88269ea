//! The background tasks that every database has.

use calamus_replication::{Leadership, Node};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use crate::database::Database;
use crate::failure::Failure;

/// Runs the tasks of a launched database, and the `further` ones. Returns only if the database
/// cannot continue.
pub(crate) async fn run_tasks<'a>(
    database: &'a Database,
    further: Vec<BoxFuture<'a, !>>,
) -> Failure {
    let relay = database.relay().expect("the start has set it");
    let count_leaders = async move {
        database.count_leaders().await;
        std::future::pending().await
    };
    let mut tasks = FuturesUnordered::from_iter(further);
    tasks.push(relay.run().boxed());
    tasks.push(count_leaders.boxed());
    tokio::select! {
        Some(never) = tasks.next() => match never {},
        failure = database.access.keep_current() => failure,
    }
}

/// Waits until the consensus has stopped, and returns the reason.
pub(crate) async fn why_stopped(node: &Node) -> String {
    let mut leadership = node.leadership();
    let stopped = leadership.wait_for(|shown| matches!(shown, Leadership::Stopped { .. }));
    match stopped.await.as_deref() {
        Ok(Leadership::Stopped { why }) => why.clone(),
        _ => "its task has ended".to_owned(),
    }
}
