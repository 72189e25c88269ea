//! The queue for hashing passwords.
//!
//! No password is refused because others wait: some clients sign in for each stream, so
//! hundreds come at once after a restart. The limits on one client bound the length of the queue.
//!
//! - **Fairness.** Each address has at most [`HASHERS`] slots in the common queue, so it cannot
//!   keep others waiting.
//! - **Equal sign-ins share a hash.** One that waited while the same name and password were found
//!   right gets that token. It still waits for its turn and passes the throttle, and a new
//!   guess is always hashed. So guessing is no faster.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Instant;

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
    slots: Mutex<HashMap<IpAddr, Arc<Semaphore>>>,
    key: hmac::Key,
    /// The last right password of each user.
    proofs: Mutex<HashMap<String, Proof>>,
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
    arrived_at: Instant,
}

impl Hashers {
    /// Runs `work` on a blocking thread, when it is the turn of this password.
    pub async fn run<T: Send + 'static>(
        &self,
        from: IpAddr,
        work: impl FnOnce(&Turn) -> T + Send + 'static,
    ) -> Result<T, TxnError> {
        let turn = Turn {
            queue: self.queue(),
            arrived_at: Instant::now(),
        };
        let slot = turn.queue.slots_of(from).acquire_owned().await;
        let hasher = turn.queue.hashers.clone().acquire_owned().await;
        let done = tokio::task::spawn_blocking(move || {
            let result = work(&turn);
            drop(hasher);
            drop(slot);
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
    fn slots_of(&self, from: IpAddr) -> Arc<Semaphore> {
        let mut slots = self.slots.lock();
        if slots.len() == slots.capacity() {
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        }
        slots
            .entry(from)
            .or_insert_with(|| Arc::new(Semaphore::new(HASHERS)))
            .clone()
    }
}

impl Turn {
    /// The token of a sign-in that has succeeded with this `secret` since this one arrived.
    pub fn shared(&self, user: &str, secret: &[u8]) -> Option<Issued> {
        let proofs = self.queue.proofs.lock();
        let proof = proofs.get(user)?;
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
        self.queue.proofs.lock().insert(user.to_owned(), proof);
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
            arrived_at: Instant::now() + std::time::Duration::from_millis(1),
        };
        assert_eq!(later.shared("ann", b"right"), None);
        drop((waiting, later));
        assert!(hashers.queue().proofs.lock().is_empty());
    }

    #[tokio::test]
    async fn many_passwords_of_one_address_do_not_keep_another_waiting() {
        let hashers = Hashers::default();
        let queue = hashers.queue();
        let all_busy = queue.hashers.acquire_many(HASHERS as u32).await.unwrap();
        let order = Arc::new(Mutex::new(Vec::new()));
        let hash = |host: u8| {
            let order = order.clone();
            Box::pin(hashers.run(IpAddr::from([10, 0, 0, host]), move |_| {
                order.lock().push(host)
            }))
        };
        let mut waiting: Vec<_> = [1; 20].into_iter().chain([2]).map(hash).collect();
        for one in &mut waiting {
            assert!(futures::poll!(one).is_pending());
        }
        // With one hasher, the order of the work is that of the queue.
        let mut all_busy = all_busy;
        drop(all_busy.split(1));
        futures::future::try_join_all(waiting).await.unwrap();
        assert_eq!(
            order.lock().iter().position(|host| *host == 2),
            Some(HASHERS)
        );
    }
}
