//! A limit for the whole node on its connections or streams, which is divided only once it is reached.
//!
//! Until then, any client may take any number of seats. Afterwards a newcomer *displaces* the newest
//! seat of a larger holder, whose connection is closed:
//!
//! 1. If another database has more seats than its own, it displaces that database's largest client.
//! 2. Otherwise, if another client of its own database has more than it has, it displaces that one.
//! 3. Otherwise it is refused.
//!
//! So a database that is alone may fill the node, and clients behind one load balancer are not held
//! to the limit of one client. "More" means at least two more, or two holders would take turns for ever.
//!
//! The limit itself shrinks while the node is short of memory, and then grows back.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use calamus_memory::Link;
use parking_lot::Mutex;

/// The minimum time between warnings that the limit is reached.
const WARN_INTERVAL: Duration = Duration::from_secs(600);

/// [`Seats::shrink`] takes this fraction of the seats, and leaves this fraction of the capacity.
const SHRINK_DIVISOR: usize = 16;
/// [`Seats::grow`] adds this fraction of the capacity.
const GROW_DIVISOR: usize = 64;

/// Tells the clients of one database apart.
pub(super) type ClientKey = usize;

pub(super) struct Seats<C> {
    /// What is counted, in the plural.
    what: &'static str,
    capacity: usize,
    state: Mutex<State<C>>,
}

struct State<C> {
    /// The capacity, or less after a shortage of memory.
    limit: usize,
    taken: usize,
    last_number: u64,
    by_database: HashMap<Arc<str>, Holdings<C>>,
    warned_at: Option<Instant>,
}

/// The seats of one database.
struct Holdings<C> {
    taken: usize,
    /// The connection of each seat, by the seat's number.
    by_client: HashMap<ClientKey, BTreeMap<u64, Weak<C>>>,
}

/// Where a seat is counted.
struct Place {
    database: Arc<str>,
    client: ClientKey,
    number: u64,
}

/// Dropping it frees the seat, unless that was displaced.
pub(super) struct Seat<C> {
    seats: Arc<Seats<C>>,
    place: Place,
}

impl<C> Seat<C> {
    pub fn database(&self) -> Arc<str> {
        self.place.database.clone()
    }
}

impl<C> Drop for Seat<C> {
    fn drop(&mut self) {
        self.seats.state.lock().remove(&self.place);
    }
}

impl<C: Link> Seats<C> {
    pub fn new(what: &'static str, capacity: usize) -> Arc<Seats<C>> {
        let state = State {
            limit: capacity,
            taken: 0,
            last_number: 0,
            by_database: HashMap::new(),
            warned_at: None,
        };
        Arc::new(Seats {
            what,
            capacity,
            state: Mutex::new(state),
        })
    }

    /// Follows the rules above. `database` is an id, or `default`.
    pub fn take(
        self: &Arc<Self>,
        database: &str,
        client: ClientKey,
        connection: &Arc<C>,
    ) -> Option<Seat<C>> {
        let choose = |state: &State<C>| {
            let of_other_database = state.newest_of_larger_database(database);
            of_other_database.or_else(|| state.newest_of_larger_client(database, client))
        };
        self.take_or_displace(database, client, connection, choose)
    }

    /// As [`Self::take`], for connections that have made no call and so have no database. If the
    /// limit is reached, it displaces the oldest seat of the largest client.
    pub fn take_from_oldest(
        self: &Arc<Self>,
        client: ClientKey,
        connection: &Arc<C>,
    ) -> Option<Seat<C>> {
        let choose = |state: &State<C>| {
            let (database, holdings) = state.by_database.iter().next()?;
            let (client, seats) = holdings.largest_client()?;
            Some(Place {
                database: database.clone(),
                client,
                number: *seats.first_key_value()?.0,
            })
        };
        self.take_or_displace("", client, connection, choose)
    }

    fn take_or_displace(
        self: &Arc<Self>,
        database: &str,
        client: ClientKey,
        connection: &Arc<C>,
        choose: impl FnOnce(&State<C>) -> Option<Place>,
    ) -> Option<Seat<C>> {
        let mut state = self.state.lock();
        let mut displaced = None;
        if state.taken >= state.limit {
            self.warn(&mut state);
            let place = choose(&state)?;
            displaced = state.remove(&place);
        }
        let place = state.add(database, client, Arc::downgrade(connection));
        // Dropping a connection frees its seats, which takes the lock.
        drop(state);
        cut(displaced);
        Some(Seat {
            seats: self.clone(),
            place,
        })
    }

    /// Displaces a seat of a database that has more than `database`. Returns whether there was one.
    pub fn displace_for(&self, database: &str) -> bool {
        let mut state = self.state.lock();
        let Some(place) = state.newest_of_larger_database(database) else {
            return false;
        };
        let displaced = state.remove(&place);
        drop(state);
        cut(displaced);
        true
    }

    /// Lowers the limit below what is taken, and displaces the newest seats of the largest holders.
    pub fn shrink(&self) {
        let mut state = self.state.lock();
        let least = self.capacity.div_ceil(SHRINK_DIVISOR);
        state.limit = least.max(state.taken - state.taken.div_ceil(SHRINK_DIVISOR));
        let mut displaced = Vec::new();
        while state.taken > state.limit
            && let Some(place) = state.newest_of_largest_database()
        {
            self.warn(&mut state);
            displaced.push(state.remove(&place));
        }
        drop(state);
        displaced.into_iter().for_each(cut);
    }

    /// Raises the limit towards the capacity.
    pub fn grow(&self) {
        let mut state = self.state.lock();
        let raised = state.limit + self.capacity.div_ceil(GROW_DIVISOR);
        state.limit = raised.min(self.capacity);
    }

    /// The connection of each seat.
    pub fn connections(&self) -> Vec<Arc<C>> {
        let state = self.state.lock();
        let clients = state
            .by_database
            .values()
            .flat_map(|holdings| holdings.by_client.values());
        let seats = clients.flat_map(BTreeMap::values);
        seats.filter_map(Weak::upgrade).collect()
    }

    fn warn(&self, state: &mut State<C>) {
        let has_warned = state
            .warned_at
            .is_some_and(|at| at.elapsed() < WARN_INTERVAL);
        if has_warned {
            return;
        }
        state.warned_at = Some(Instant::now());
        tracing::warn!(
            limit = state.limit,
            "this node has as many {} as its memory allows, so the clients with the most lose some; \
             `calamus database connections` shows them, and --memory-mib raises the limit",
            self.what
        );
    }
}

fn cut<C: Link>(displaced: Option<Weak<C>>) {
    if let Some(connection) = displaced.as_ref().and_then(Weak::upgrade) {
        connection.cut();
    }
}

impl<C> State<C> {
    fn add(&mut self, database: &str, client: ClientKey, connection: Weak<C>) -> Place {
        let database = match self.by_database.get_key_value(database) {
            Some((known, _)) => known.clone(),
            None => Arc::from(database),
        };
        let empty = || Holdings {
            taken: 0,
            by_client: HashMap::new(),
        };
        let holdings = self
            .by_database
            .entry(database.clone())
            .or_insert_with(empty);
        self.last_number += 1;
        self.taken += 1;
        holdings.taken += 1;
        let seats = holdings.by_client.entry(client).or_default();
        seats.insert(self.last_number, connection);
        Place {
            database,
            client,
            number: self.last_number,
        }
    }

    fn remove(&mut self, place: &Place) -> Option<Weak<C>> {
        let holdings = self.by_database.get_mut(&place.database)?;
        let seats = holdings.by_client.get_mut(&place.client)?;
        let connection = seats.remove(&place.number)?;
        if seats.is_empty() {
            holdings.by_client.remove(&place.client);
        }
        self.taken -= 1;
        holdings.taken -= 1;
        if holdings.taken == 0 {
            self.by_database.remove(&place.database);
        }
        Some(connection)
    }

    fn newest_of_larger_database(&self, own: &str) -> Option<Place> {
        let own_seats = self.by_database.get(own).map_or(0, |own| own.taken);
        let place = self.newest_of_largest_database()?;
        let is_larger = self.by_database[&place.database].taken > own_seats + 1;
        is_larger.then_some(place)
    }

    fn newest_of_largest_database(&self) -> Option<Place> {
        let databases = self.by_database.iter();
        let (database, holdings) = databases.max_by_key(|(_, holdings)| holdings.taken)?;
        let (client, seats) = holdings.largest_client()?;
        Some(Place {
            database: database.clone(),
            client,
            number: *seats.last_key_value()?.0,
        })
    }

    fn newest_of_larger_client(&self, database: &str, own: ClientKey) -> Option<Place> {
        let (database, holdings) = self.by_database.get_key_value(database)?;
        let own_seats = holdings.by_client.get(&own).map_or(0, BTreeMap::len);
        let (client, seats) = holdings.largest_client()?;
        if seats.len() <= own_seats + 1 {
            return None;
        }
        Some(Place {
            database: database.clone(),
            client,
            number: *seats.last_key_value()?.0,
        })
    }
}

impl<C> Holdings<C> {
    fn largest_client(&self) -> Option<(ClientKey, &BTreeMap<u64, Weak<C>>)> {
        let clients = self.by_client.iter();
        let (client, seats) = clients.max_by_key(|(_, seats)| seats.len())?;
        Some((*client, seats))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    #[derive(Default)]
    struct TestLink(AtomicBool);

    impl Link for TestLink {
        fn cut(&self) -> bool {
            self.0.store(true, Relaxed);
            true
        }
    }

    type Taken = Vec<(Arc<TestLink>, Seat<TestLink>)>;

    /// Takes seats until one is refused.
    fn fill(seats: &Arc<Seats<TestLink>>, database: &str, client: ClientKey) -> Taken {
        let take = || {
            let link = Arc::default();
            let seat = seats.take(database, client, &link)?;
            Some((link, seat))
        };
        std::iter::from_fn(take).collect()
    }

    fn count_open(taken: &Taken) -> usize {
        let open = taken.iter().filter(|(link, _)| !link.0.load(Relaxed));
        open.count()
    }

    #[test]
    fn a_shortage_of_memory_takes_seats_from_the_largest_holder_until_it_ends() {
        let seats = Seats::new("streams", 64);
        let modest = Arc::default();
        let _seat = seats.take("blue", 1, &modest);
        let greedy = fill(&seats, "red", 1);
        seats.shrink();
        assert_eq!(count_open(&greedy), 59);
        assert!(fill(&seats, "red", 1).is_empty());

        (0..100).for_each(|_| seats.shrink());
        assert_eq!(count_open(&greedy), 3);
        assert!(!modest.0.load(Relaxed));

        (0..100).for_each(|_| seats.grow());
        assert_eq!(fill(&seats, "red", 1).len(), 60);
    }

    #[test]
    fn seats_are_divided_by_database_first_and_by_client_second() {
        let seats = Seats::new("connections", 12);
        let first_of_red = fill(&seats, "red", 1);
        assert_eq!(count_open(&first_of_red), 12);

        let second_of_red = fill(&seats, "red", 2);
        assert_eq!([&first_of_red, &second_of_red].map(count_open), [6, 6]);

        let of_blue = fill(&seats, "blue", 1);
        let all = [&first_of_red, &second_of_red, &of_blue];
        assert_eq!(all.map(count_open), [3, 3, 6]);
        assert!(!first_of_red[0].0.0.load(Relaxed), "the oldest stay");

        // A further address gains nothing from the other database.
        let third_of_red = fill(&seats, "red", 3);
        assert_eq!([&third_of_red, &of_blue].map(count_open), [2, 6]);
        assert_eq!(seats.connections().len(), 12);

        drop((first_of_red, second_of_red, third_of_red, of_blue));
        assert_eq!(fill(&seats, "green", 1).len(), 12);
        assert!(seats.state.lock().by_database.is_empty());
    }

    #[test]
    fn silent_connections_never_keep_a_new_one_out() {
        let seats = Seats::new("connections", 3);
        let mut taken = Taken::new();
        for client in [2, 1, 1, 1, 1] {
            let link = Arc::default();
            let seat = seats.take_from_oldest(client, &link).unwrap();
            taken.push((link, seat));
        }
        let are_cut: Vec<bool> = taken.iter().map(|(link, _)| link.0.load(Relaxed)).collect();
        assert_eq!(are_cut, [false, true, true, false, false]);
    }
}
