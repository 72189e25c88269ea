//! Slows down wrong passwords, by name and by address.
//!
//! After a few free failures, each further one doubles the time in which sign-ins are refused
//! unchecked. Unknown names count like known ones. The delay of a name does not apply at an address
//! from which that name has signed in, so a guesser cannot shut a running application out.
//!
//! All databases of a node count failures together, because they may have the same password. But a
//! name is familiar only in the database where it has signed in: any admin can create any name.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use calamus_disk::ids::ClusterId;

const FREE_BY_NAME: u32 = 5;
/// Many users may share an address.
const FREE_BY_ADDRESS: u32 = 20;
const FIRST_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(60);
/// Failures are forgotten after this long without another.
const MEMORY: Duration = Duration::from_secs(900);
/// The size of each table. When it is full, the older half goes.
const ENTRIES: usize = 100_000;

/// A count for each key, with the time of its last change.
struct Counts<K>(HashMap<K, (u32, Instant)>);

impl<K> Default for Counts<K> {
    fn default() -> Self {
        Counts(HashMap::new())
    }
}

impl<K: Hash + Eq> Counts<K> {
    fn add(&mut self, key: K, now: Instant) {
        if self.0.len() >= ENTRIES {
            let mut times: Vec<Instant> = self.0.values().map(|(_, at)| *at).collect();
            let median = *times.select_nth_unstable(ENTRIES / 2).1;
            self.0.retain(|_, (_, at)| *at > median);
        }
        let (count, at) = self.0.entry(key).or_insert((0, now));
        let is_forgotten = now - *at > MEMORY;
        *count = if is_forgotten {
            1
        } else {
            count.saturating_add(1)
        };
        *at = now;
    }

    fn wait(&self, key: &K, free: u32, now: Instant) -> Duration {
        let Some(&(count, at)) = self.0.get(key) else {
            return Duration::ZERO;
        };
        if count < free {
            return Duration::ZERO;
        }
        let doublings = (count - free).min(16);
        let delay = MAX_DELAY.min(FIRST_DELAY * (1 << doublings));
        (at + delay).saturating_duration_since(now)
    }
}

#[derive(Default)]
pub struct Throttle {
    names: Counts<String>,
    addresses: Counts<IpAddr>,
    familiar: Counts<(ClusterId, String, IpAddr)>,
    /// The failures of a name at a familiar address, which count apart from those elsewhere.
    familiar_failures: Counts<(ClusterId, String, IpAddr)>,
}

impl Throttle {
    /// How long a sign-in must still wait.
    pub fn wait(&self, database: ClusterId, name: &str, from: IpAddr, now: Instant) -> Duration {
        let pair = (database, name.to_owned(), from);
        if self.familiar.0.contains_key(&pair) {
            return self.familiar_failures.wait(&pair, FREE_BY_NAME, now);
        }
        self.wait_of_stranger(name, from, now)
    }

    /// How long it would have to wait if the name had never signed in from there.
    pub fn wait_of_stranger(&self, name: &str, from: IpAddr, now: Instant) -> Duration {
        let by_name = self.names.wait(&name.to_owned(), FREE_BY_NAME, now);
        let by_address = self.addresses.wait(&from, FREE_BY_ADDRESS, now);
        by_name.max(by_address)
    }

    pub fn record(
        &mut self,
        database: ClusterId,
        name: &str,
        from: IpAddr,
        succeeded: bool,
        now: Instant,
    ) {
        let pair = (database, name.to_owned(), from);
        if succeeded {
            self.familiar.add(pair, now);
        } else {
            self.names.add(name.to_owned(), now);
            self.addresses.add(from, now);
            self.familiar_failures.add(pair, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: ClusterId = ClusterId(1);

    #[test]
    fn other_databases_give_a_guesser_no_further_tries() {
        let mut throttle = Throttle::default();
        let now = Instant::now();
        let from = IpAddr::from([10, 0, 0, 1]);
        throttle.record(ClusterId(2), "ann", from, true, now);
        for other in 3..8 {
            throttle.record(ClusterId(other), "ann", from, false, now);
        }
        assert_eq!(throttle.wait(HERE, "ann", from, now), FIRST_DELAY);
        assert!(throttle.wait(ClusterId(2), "ann", from, now).is_zero());
    }

    #[test]
    fn failures_slow_down_their_name_and_their_address_but_no_familiar_pair() {
        let mut throttle = Throttle::default();
        let now = Instant::now();
        let at = |host: u8| IpAddr::from([10, 0, 0, host]);
        throttle.record(HERE, "ann", at(200), true, now);
        let mut waits = Vec::new();
        for host in 0..12 {
            throttle.record(HERE, "ann", at(host), false, now);
            waits.push(throttle.wait(HERE, "ann", at(100), now).as_secs());
        }
        assert_eq!(waits, [0, 0, 0, 0, 1, 2, 4, 8, 16, 32, 60, 60]);
        assert!(
            throttle.wait(HERE, "ann", at(200), now).is_zero()
                && throttle.wait(HERE, "bob", at(1), now).is_zero()
        );
        (0..20).for_each(|name| throttle.record(HERE, &name.to_string(), at(200), false, now));
        assert_eq!(throttle.wait(HERE, "bob", at(200), now), FIRST_DELAY);
        assert!(throttle.wait(HERE, "ann", at(200), now).is_zero());
        (0..5).for_each(|_| throttle.record(HERE, "ann", at(200), false, now));
        assert_eq!(
            throttle.wait(HERE, "ann", at(200), now),
            FIRST_DELAY,
            "guessing from a familiar address is slow too"
        );
        let later = now + MEMORY * 2;
        throttle.record(HERE, "ann", at(1), false, later);
        assert!(throttle.wait(HERE, "ann", at(1), later).is_zero());
    }

    #[test]
    fn the_tables_are_bounded() {
        let mut counts = Counts::default();
        let now = Instant::now();
        (0..3 * ENTRIES).for_each(|key| counts.add(key, now + Duration::from_micros(key as u64)));
        assert!(
            (ENTRIES / 3..=ENTRIES).contains(&counts.0.len())
                && counts.0.contains_key(&(3 * ENTRIES - 1))
        );
    }
}
