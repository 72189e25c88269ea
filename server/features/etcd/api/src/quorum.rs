//! Whether this node has a leader, for the calls that require one (the metadata `hasleader`).
//!
//! etcd's clients end a watch or a session for good when they are told "no leader". So an election
//! must be over before a node says that, and the node should not say it to a client that has a
//! healthier member to turn to.
//!
//! | without a leader for | a new call | an open stream |
//! | --- | --- | --- |
//! | one election timeout | waits | continues |
//! | about five | waits | continues, but etcd's Go client is sent to another member |
//! | about ten | is told "no leader" | ends with "no leader" |
//!
//! A node that is cut off cannot know whether the others have a leader. It therefore tells the Go
//! client "no leader" only once that client keeps coming back, which shows that no other member
//! serves it.
//!
//! Only time in which this node has looked for a leader counts. A node that has just started or
//! thawed gets the full time.

use std::time::Duration;

use calamus_replication::Node;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long the search lasts until [`Contact::Adrift`], in election timeouts. It begins after one
/// of them.
const ADRIFT_AFTER: u32 = 4;
/// The same until [`Contact::Leaderless`]. The slowest failover, of a leader that only sends, takes
/// nine in all.
const LEADERLESS_AFTER: u32 = 9;
/// How long clients must keep coming back until they are told that there is no leader.
const INSISTENCE: Duration = Duration::from_secs(2);
/// A client with no other member is back within this time. The Go client pauses for at most half a
/// second.
const RETURN_WITHIN: Duration = Duration::from_secs(1);

/// The stages of a search for a leader, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Contact {
    Led,
    /// This node lags, or an election is running.
    Doubtful,
    /// An ordinary election would be over.
    Adrift,
    Leaderless,
}

pub(crate) struct Quorum {
    node: Node,
    election_timeout: Duration,
    contact: watch::Sender<Contact>,
    dismissals: Mutex<Dismissals>,
}

impl Quorum {
    pub fn new(node: Node, election_timeout: Duration) -> Quorum {
        Quorum {
            node,
            election_timeout,
            contact: watch::Sender::new(Contact::Doubtful),
            dismissals: Mutex::default(),
        }
    }

    fn is_up_to_date(&self) -> bool {
        Duration::from_micros(self.node.local_point().age_micros) < self.election_timeout
    }

    /// The stage at this moment. The background task may still wait for a leader that has been
    /// replaced.
    pub fn contact(&self) -> Contact {
        let published = *self.contact.borrow();
        if published == Contact::Led || self.is_up_to_date() {
            Contact::Led
        } else {
            published
        }
    }

    /// Whether there is a leader. Waits while that is open.
    pub async fn has_leader(&self) -> bool {
        let mut changes = self.contact.subscribe();
        loop {
            match self.contact() {
                Contact::Led => return true,
                Contact::Leaderless => return false,
                Contact::Doubtful | Contact::Adrift => changed(&mut changes).await,
            }
        }
    }

    /// Resolves when this node has no leader.
    pub async fn lost(&self) {
        let mut changes = self.contact.subscribe();
        while self.contact() != Contact::Leaderless {
            changed(&mut changes).await;
        }
    }

    /// Resolves when a client that can turn to another member should do so.
    pub async fn dismisses(&self) {
        let mut changes = self.contact.subscribe();
        loop {
            let contact = self.contact();
            if contact >= Contact::Adrift {
                let insisted = self.dismissals.lock().note(Instant::now());
                if contact == Contact::Adrift || insisted < INSISTENCE {
                    return;
                }
            }
            changed(&mut changes).await;
        }
    }

    /// The background task.
    pub async fn run(&self) {
        // One check takes no longer, unless this process was frozen.
        let longest_check = CHECK_INTERVAL + 2 * self.election_timeout;
        let mut searched = Duration::ZERO;
        loop {
            let began = Instant::now();
            let mut is_led = self.is_up_to_date();
            if !is_led {
                self.publish(self.stage_after(searched));
                is_led = self.node.reaches_quorum().await || self.is_up_to_date();
            }
            if is_led {
                searched = Duration::ZERO;
                self.publish(Contact::Led);
            }
            self.node.next_tick(CHECK_INTERVAL).await;
            if !is_led {
                searched += began.elapsed().min(longest_check);
            }
        }
    }

    fn stage_after(&self, searched: Duration) -> Contact {
        if searched >= self.election_timeout * LEADERLESS_AFTER {
            Contact::Leaderless
        } else if searched >= self.election_timeout * ADRIFT_AFTER {
            Contact::Adrift
        } else {
            Contact::Doubtful
        }
    }

    fn publish(&self, contact: Contact) {
        self.contact.send_if_modified(|published| {
            let has_changed = *published != contact;
            *published = contact;
            has_changed
        });
    }
}

async fn changed(changes: &mut watch::Receiver<Contact>) {
    changes
        .changed()
        .await
        .expect("the caller borrows the sender");
}

/// The first and the last of a series of clients that were sent to another member.
#[derive(Default)]
struct Dismissals(Option<(Instant, Instant)>);

impl Dismissals {
    /// Records one more, and returns how long the series has lasted.
    fn note(&mut self, now: Instant) -> Duration {
        let first = match self.0 {
            Some((first, last)) if now - last < RETURN_WITHIN => first,
            _ => now,
        };
        self.0 = Some((first, now));
        now - first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_of_dismissals_ends_when_no_client_comes_back() {
        let start = Instant::now();
        let mut dismissals = Dismissals::default();
        let lasted = [0, 900, 1800, 2700, 4000, 4100]
            .map(|ms| dismissals.note(start + Duration::from_millis(ms)));
        assert_eq!(
            lasted.map(|time| time.as_millis()),
            [0, 900, 1800, 2700, 0, 100]
        );
    }
}
