//! Serves the watchers that are behind, many with one [pass](super::pass) over the log.
//!
//! A stream *orders* the next part of the log for all its watchers that are behind. It has one
//! order at a time, and places the next when it has sent the result. So its client sets the pace,
//! and a slow one delays no other.
//!
//! A pass begins where the first watcher of the oldest order needs it, so no order waits for ever.
//! It also serves each other order whose first watcher it reaches. Any other order keeps its
//! place: if it were answered for its newer watchers, the first could be passed over for ever.
//!
//! A busy hub moves on while a long pass runs on another thread, and would refuse its watchers. So
//! that pass continues with the few changes since. It does so on the task that also runs the hub,
//! which therefore cannot move before they have joined.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::Status;

use super::hub::{Candidate, Hub};
use super::mailbox::Mail;
use super::pass::{Order, Outcome, Pass};
use crate::front::{Etcd, Snapshot};

/// After a pass that has reached the present, the replay pauses for as long as that took, within
/// these limits. Clients resume their watchers one by one, so the next pass then serves more of them.
const SHORTEST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(20);
/// A pass continues so often to catch up with the hub. Its watchers then get what it has.
const MAX_CONTINUATIONS: usize = 4;

#[derive(Default)]
pub(crate) struct Replay {
    /// From the oldest.
    orders: Mutex<VecDeque<Arc<Order>>>,
    ordered: Notify,
}

impl Replay {
    /// The order's mailbox gets one letter for each watcher, and then [`Mail::OrderEnded`].
    pub(super) fn place(&self, order: Order) {
        self.orders.lock().push_back(Arc::new(order));
        self.ordered.notify_one();
    }

    pub async fn run(&self, etcd: &Etcd) -> ! {
        loop {
            if self.orders.lock().is_empty() {
                self.ordered.notified().await;
                continue;
            }
            let began = Instant::now();
            let has_reached_present = self.serve_with_one_pass(etcd).await;
            let taken = began.elapsed();
            if has_reached_present && taken >= SHORTEST_PAUSE {
                tokio::time::sleep(taken.min(LONGEST_PAUSE)).await;
            } else {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Returns whether the pass has reached the newest revision.
    pub(super) async fn serve_with_one_pass(&self, etcd: &Etcd) -> bool {
        // The snapshot follows the orders, so it is at least as new as what their streams have seen.
        let orders: Arc<[Arc<Order>]> = self.orders.lock().drain(..).collect();
        let pass = match read(etcd, orders.clone()).await {
            Ok(pass) => pass,
            Err(status) => {
                for order in &*orders {
                    order.mailbox.put(Mail::OrderEnded(Err(status.clone())));
                }
                return false;
            }
        };

        let seen = pass.present();
        let has_reached_present = pass.has_reached_present();
        let mut waiting = VecDeque::new();
        for (order, outcomes) in orders.iter().zip(pass.finish()) {
            match outcomes {
                Some(outcomes) => answer(etcd.hub(), order, outcomes, seen),
                None => waiting.push_back(order.clone()),
            }
        }
        let mut queue = self.orders.lock();
        waiting.append(&mut queue);
        *queue = waiting;
        has_reached_present
    }
}

async fn read(etcd: &Etcd, orders: Arc<[Arc<Order>]>) -> Result<Pass, Status> {
    let snapshot = etcd.snapshot(true).await?;
    let mut pass = Pass::new(orders, &snapshot.state);
    pass = advance(etcd, snapshot, pass).await?;
    for _ in 0..MAX_CONTINUATIONS {
        let is_overtaken = pass.has_reached_present() && etcd.hub().has_begun(pass.present() + 1);
        if !is_overtaken {
            break;
        }
        pass = advance(etcd, etcd.snapshot(true).await?, pass).await?;
    }
    Ok(pass)
}

async fn advance(etcd: &Etcd, snapshot: Snapshot, pass: Pass) -> Result<Pass, Status> {
    // The read may begin on this thread, and continue on another.
    let shared = Arc::new(Mutex::new(Some(pass)));
    let reading = shared.clone();
    let read = etcd.read(snapshot, move |view, state| {
        let mut pass = reading.lock();
        pass.as_mut().expect("it is lent").advance(view, state)
    });
    read.await?;
    let pass = shared.lock().take();
    Ok(pass.expect("the read has left it"))
}

/// Sends each watcher its outcome. Those that have all of the snapshot with the revision `seen` join
/// the hub at once, because a busy hub would be ahead again by the time that they have sent it.
fn answer(hub: &Hub, order: &Order, outcomes: Vec<Outcome>, seen: i64) {
    let mailbox = &order.mailbox;
    // These letters come first, so the next pass begins with one of their watchers.
    for (wanted, outcome) in order.watchers.iter().zip(&outcomes) {
        let token = wanted.subscription.token;
        match outcome {
            Outcome::NotReached => mailbox.put(Mail::Behind(token, wanted.from)),
            Outcome::Compacted { oldest } => mailbox.put(Mail::Compacted(token, *oldest)),
            Outcome::Read(_) | Outcome::Ended => {}
        }
    }
    for (wanted, outcome) in order.watchers.iter().zip(outcomes) {
        let Outcome::Read(batch) = outcome else {
            continue;
        };
        let through = batch.through;
        let send = |has_joined| {
            mailbox.put(Mail::Replayed {
                token: wanted.subscription.token,
                from: wanted.from,
                batch,
                has_joined,
            });
        };
        if through < seen {
            send(false);
            continue;
        }
        let candidate = Candidate {
            subscription: &wanted.subscription,
            mailbox,
            seen,
            from: through + 1,
        };
        hub.join(candidate, send);
    }
    mailbox.put(Mail::OrderEnded(Ok(())));
}
