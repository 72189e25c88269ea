//! The queue for hashing passwords.
//!
//! No password is refused because others wait: some clients sign in for each stream, so
//! hundreds come at once after a restart. The limits on one client bound the length of the queue.
//!
//! - **Fairness.** Each database has at most [`HASHERS`] slots in the common queue, and each address
//!   as many in the queue of its database. So neither can keep others waiting.
//! - **Equal sign-ins share a hash.** One that waited while the same name and password were found
//!   right gets that token. It still waits for its turn and passes the throttle, and a new
//!   guess is always hashed. So guessing is no faster.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Instant;

use calamus_disk::ids::ClusterId;
use calamus_replication::error::{TxnError, reason};
use parking_lot::Mutex;
use ring::hmac;
use tokio::sync::Semaphore;

/// Passwords that are hashed at once. Each takes a processor and 19 MiB.
const HASHERS: usize = 2;

/// The queue lives only while a password waits or is being hashed. Nothing about a password is kept
/// longer.
#[derive(Default)]
pub struct Hashers(Mutex<Weak<Queue>>);

struct Queue {
    hashers: Arc<Semaphore>,
    slots: Mutex<HashMap<Owner, Arc<Semaphore>>>,
    key: hmac::Key,
    /// The last right password of each user.
    proofs: Mutex<HashMap<(ClusterId, String), Proof>>,
}

/// Who has slots in a queue.
#[derive(PartialEq, Eq, Hash)]
enum Owner {
    Database(ClusterId),
    Address(ClusterId, IpAddr),
}

struct Proof {
    fingerprint: hmac::Tag,
    found_at: Instant,
    issued: Issued,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    pub token: String,
    pub expires_micros: u64,
}

/// The turn of one password.
pub struct Turn {
    queue: Arc<Queue>,
    database: ClusterId,
    arrived_at: Instant,
}

impl Hashers {
    /// Runs `work` on a blocking thread, when it is the turn of this password.
    pub async fn run<T: Send + 'static>(
        &self,
        database: ClusterId,
        from: IpAddr,
        work: impl FnOnce(&Turn) -> T + Send + 'static,
    ) -> Result<T, TxnError> {
        let turn = Turn {
            queue: self.queue(),
            database,
            arrived_at: Instant::now(),
        };
        let slot_of = |owner| turn.queue.slots_of(owner).acquire_owned();
        let of_address = slot_of(Owner::Address(database, from)).await;
        let of_database = slot_of(Owner::Database(database)).await;
        let hasher = turn.queue.hashers.clone().acquire_owned().await;
        let done = tokio::task::spawn_blocking(move || {
            let result = work(&turn);
            drop(hasher);
            drop(of_database);
            drop(of_address);
            result
        });
        done.await.map_err(|_| {
            TxnError::not_committed(reason::STOPPING, "this node is stopping; use another node")
        })
    }

    fn queue(&self) -> Arc<Queue> {
        let mut current = self.0.lock();
        if let Some(queue) = current.upgrade() {
            return queue;
        }
        let queue = Arc::new(Queue {
            hashers: Arc::new(Semaphore::new(HASHERS)),
            slots: Mutex::default(),
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            proofs: Mutex::default(),
        });
        *current = Arc::downgrade(&queue);
        queue
    }
}

impl Queue {
    fn slots_of(&self, owner: Owner) -> Arc<Semaphore> {
        let mut slots = self.slots.lock();
        if slots.len() == slots.capacity() {
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        }
        slots
            .entry(owner)
            .or_insert_with(|| Arc::new(Semaphore::new(HASHERS)))
            .clone()
    }
}

impl Turn {
    /// The token of a sign-in that has succeeded with this `secret` since this one arrived.
    pub fn shared(&self, user: &str, secret: &[u8]) -> Option<Issued> {
        let proofs = self.queue.proofs.lock();
        let proof = proofs.get(&(self.database, user.to_owned()))?;
        if proof.found_at < self.arrived_at {
            return None;
        }
        hmac::verify(&self.queue.key, secret, proof.fingerprint.as_ref()).ok()?;
        Some(proof.issued.clone())
    }

    /// Offers a token to the sign-ins that wait now.
    pub fn share(&self, user: &str, secret: &[u8], issued: Issued) {
        let proof = Proof {
            fingerprint: hmac::sign(&self.queue.key, secret),
            found_at: Instant::now(),
            issued,
        };
        let key = (self.database, user.to_owned());
        self.queue.proofs.lock().insert(key, proof);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_secret_of_a_waiting_sign_in_shares_a_token() {
        let hashers = Hashers::default();
        let waiting = Turn {
            queue: hashers.queue(),
            database: ClusterId(1),
            arrived_at: Instant::now(),
        };
        let issued = Issued {
            token: "t".to_owned(),
            expires_micros: 1,
        };
        waiting.share("ann", b"right", issued.clone());
        assert_eq!(waiting.shared("ann", b"right"), Some(issued));
        assert_eq!(waiting.shared("ann", b"wrong"), None);
        assert_eq!(waiting.shared("bob", b"right"), None);
        let later = Turn {
            queue: hashers.queue(),
            database: ClusterId(1),
            arrived_at: Instant::now() + std::time::Duration::from_millis(1),
        };
        assert_eq!(later.shared("ann", b"right"), None);
        drop((waiting, later));
        assert!(hashers.queue().proofs.lock().is_empty());
    }

    /// The place at which the last of these sign-ins is hashed. Each has a database and a host.
    async fn place_of_last(sign_ins: Vec<(u128, u8)>) -> usize {
        let hashers = Hashers::default();
        let queue = hashers.queue();
        let mut all_busy = queue.hashers.acquire_many(HASHERS as u32).await.unwrap();
        let order = Arc::new(Mutex::new(Vec::new()));
        let hash = |&(database, host): &(u128, u8)| {
            let order = order.clone();
            let work = move |_: &Turn| order.lock().push((database, host));
            Box::pin(hashers.run(ClusterId(database), IpAddr::from([10, 0, 0, host]), work))
        };
        let mut waiting: Vec<_> = sign_ins.iter().map(hash).collect();
        for one in &mut waiting {
            assert!(futures::poll!(one).is_pending());
        }
        // With one hasher, the order of the work is that of the queue.
        drop(all_busy.split(1));
        // Otherwise an earlier one could use a slot that it got later, before the last one is polled.
        waiting.reverse();
        futures::future::try_join_all(waiting).await.unwrap();
        let order = order.lock();
        let place = order.iter().position(|one| Some(one) == sign_ins.last());
        place.unwrap()
    }

    #[tokio::test]
    async fn many_passwords_of_one_address_or_database_do_not_keep_another_waiting() {
        let of_one_address = [(1, 1); 20].into_iter().chain([(1, 2)]);
        assert_eq!(place_of_last(of_one_address.collect()).await, HASHERS);
        let of_one_database = (1..20).map(|host| (1, host)).chain([(2, 1)]);
        assert_eq!(place_of_last(of_one_database.collect()).await, HASHERS);
    }
}
