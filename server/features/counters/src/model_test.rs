//! Three sites against a ledger in SQLite. The ledger knows nothing of cells. It has a row for each
//! add that a *holder* has seen, and a holder is a site, an export or a copy of a site's trees.

use calamus_client::{Op, Txn};
use calamus_proto::v1::Counter;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rusqlite::{Connection, Params};

use crate::rig_test::{Site, add, reset};

const SITES: u32 = 3;
const STEPS: u32 = 1000;
const NAMES: [&str; 6] = ["a", "a/1", "a/2", "a/3", "b", "é"];
const PREFIXES: [&str; 5] = ["", "", "a", "a/", "b"];

struct Ledger(Connection);

impl Ledger {
    fn new() -> Ledger {
        let ledger = Ledger(Connection::open_in_memory().unwrap());
        let table = "CREATE TABLE seen (holder, name, id, amount, counts, \
                     PRIMARY KEY (holder, name, id)) WITHOUT ROWID";
        ledger.run(table, ());
        ledger
    }

    fn run(&self, sql: &str, values: impl Params) {
        self.0.execute(sql, values).unwrap();
    }

    fn merge(&self, from: u32, to: u32, prefix: &str) {
        let sql = "INSERT INTO seen SELECT ?2, name, id, amount, counts FROM seen \
                   WHERE holder = ?1 AND name GLOB ?3 || '*' \
                   ON CONFLICT DO UPDATE SET counts = counts AND excluded.counts";
        self.run(sql, (from, to, prefix));
    }

    fn clear(&self, holder: u32) {
        self.run("DELETE FROM seen WHERE holder = ?", [holder]);
    }

    fn sums(&self, holder: u32, pattern: &str) -> Vec<(String, i64)> {
        let sql = "SELECT name, sum(amount * counts) FROM seen WHERE holder = ? AND name GLOB ? \
                   GROUP BY name ORDER BY name";
        let mut query = self.0.prepare(sql).unwrap();
        let rows = query.query_map((holder, pattern), |row| row.try_into());
        rows.unwrap().map(Result::unwrap).collect()
    }

    fn value(&self, holder: u32, name: &str) -> i128 {
        let sum = self.sums(holder, name).pop();
        sum.map_or(0, |(_, sum)| sum.into())
    }
}

struct World {
    rng: SmallRng,
    ledger: Ledger,
    sites: Vec<Site>,
    /// Each with its holder.
    exports: Vec<(u32, Vec<Counter>)>,
    copies: Vec<(u32, Txn)>,
    last_id: u32,
}

impl World {
    fn new_id(&mut self) -> u32 {
        self.last_id += 1;
        self.last_id
    }

    fn site(&mut self, at: u32) -> &mut Site {
        &mut self.sites[at as usize]
    }

    fn step(&mut self, at: u32) {
        match self.rng.random_range(0..100) {
            0..50 => self.count(at),
            50..60 => self.export(at),
            60..85 => self.merge_an_export(at),
            85..90 => self.site(at).change_leader(),
            90..93 => _ = self.site(at).rig.chores(),
            93..97 => {
                let expected = self.ledger.sums(at, "*").len();
                assert_eq!(self.site(at).drop_collection(), expected as u64);
                self.ledger.clear(at);
            }
            97..99 => self.copy(at),
            _ => self.replace_by_a_copy(at),
        }
    }

    /// A transaction of adds and resets, which sometimes fails at its end.
    fn count(&mut self, at: u32) {
        self.ledger.run("BEGIN", ());
        let mut operations = Vec::new();
        let mut expected = Vec::new();
        for _ in 0..self.rng.random_range(1..5) {
            let name = *NAMES.choose(&mut self.rng).unwrap();
            if self.rng.random_bool(0.15) {
                operations.push(reset(name));
                expected.push(self.ledger.value(at, name));
                let sql = "UPDATE seen SET counts = 0 WHERE holder = ? AND name = ?";
                self.ledger.run(sql, (at, name));
            } else {
                let amount = self.rng.random_range(-1000..1000);
                operations.push(add(name, amount));
                let row = (at, name, self.new_id(), amount);
                self.ledger
                    .run("INSERT INTO seen VALUES (?, ?, ?, ?, 1)", row);
                expected.push(self.ledger.value(at, name));
            }
        }

        if self.rng.random_bool(0.25) {
            let failing = Txn::new().put("t", "k", "text").then(Op::add("t", "k", 1));
            operations.extend_from_slice(&failing.request().operations);
            let error = self.site(at).run(operations).unwrap_err();
            assert_eq!(error.reason, "not_an_integer");
            self.ledger.run("ROLLBACK", ());
        } else {
            assert_eq!(self.site(at).run(operations).unwrap(), expected);
            self.ledger.run("COMMIT", ());
        }
    }

    fn export(&mut self, at: u32) {
        let prefix = PREFIXES.choose(&mut self.rng).unwrap();
        let holder = self.new_id();
        self.ledger.merge(at, holder, prefix);
        let counters = self.site(at).list(prefix);
        self.exports.push((holder, counters));
    }

    /// One of the last exports, also of the same site.
    fn merge_an_export(&mut self, at: u32) {
        let recent = &self.exports[self.exports.len().saturating_sub(10)..];
        if let Some((holder, counters)) = recent.choose(&mut self.rng).cloned() {
            self.site(at).merge(&counters).unwrap();
            assert_eq!(self.site(at).merge(&counters).unwrap(), 0);
            self.ledger.merge(holder, at, "");
        }
    }

    fn copy(&mut self, at: u32) {
        let state = self.site(at).rig.read();
        let mut copy = Txn::new();
        for tree in state.list_trees().unwrap() {
            let mut cursor = state.cursor(&tree.name).unwrap().unwrap();
            let mut at_entry = cursor.first().unwrap();
            while at_entry {
                let value = cursor.value().to_vec().unwrap();
                copy = copy.then(Op::put(&tree.name, cursor.key(), value));
                at_entry = cursor.next().unwrap();
            }
        }
        let holder = self.new_id();
        self.ledger.merge(at, holder, "");
        self.copies.push((holder, copy));
    }

    /// As after salvage: a new database with the earlier trees of any site, which may still run.
    fn replace_by_a_copy(&mut self, at: u32) {
        if let Some((holder, copy)) = self.copies.last().cloned() {
            *self.site(at) = Site::new();
            self.site(at).rig.txn(copy.request()).unwrap();
            self.ledger.clear(at);
            self.ledger.merge(holder, at, "");
        }
    }

    fn compare(&mut self, at: u32, prefix: &str) {
        let mut found = Vec::new();
        for counter in self.site(at).list(prefix) {
            assert_eq!(self.site(at).get(&counter.name), counter);
            found.push((counter.name, counter.value.parse().unwrap()));
        }
        assert_eq!(found, self.ledger.sums(at, &format!("{prefix}*")));
    }
}

#[test]
#[ignore = "long"]
fn three_sites_agree_with_a_ledger_and_converge() {
    let given = std::env::var("CALAMUS_SEED");
    let seed = given.map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("CALAMUS_SEED={seed}");
    let mut world = World {
        rng: SmallRng::seed_from_u64(seed),
        ledger: Ledger::new(),
        sites: (0..SITES).map(|_| Site::new()).collect(),
        exports: Vec::new(),
        copies: Vec::new(),
        last_id: SITES,
    };
    for _ in 0..STEPS {
        let at = world.rng.random_range(0..SITES);
        world.step(at);
        let prefix = PREFIXES.choose(&mut world.rng).unwrap();
        world.compare(at, prefix);
    }

    for (from, to) in [(0, 1), (1, 2), (2, 0), (0, 1)] {
        let counters = world.site(from).list("");
        world.site(to).merge(&counters).unwrap();
        world.ledger.merge(from, to, "");
        world.compare(to, "");
    }
    assert_eq!(world.sites[0].list(""), world.sites[1].list(""));
    assert_eq!(world.sites[0].list(""), world.sites[2].list(""));
}
