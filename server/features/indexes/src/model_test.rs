//! Random writes, rollbacks, expiries, builds and new leaders. SQLite parses the same documents, and
//! must agree on every query and on every duplicate.

use std::time::Duration;

use calamus_client::Op;
use calamus_indexing::Request;
use calamus_proto::v1::{IndexBound, IndexQuery};
use calamus_replication::error::reason;
use rand::prelude::*;
use rusqlite::Connection;

use crate::rig_test::{Layer, Leader, definition, everything, layers};

const INDEXES: [&str; 5] = ["a", "-a,b.c", "b.c,-tags", "tags,-a", "-b.c"];
const KEYS: usize = 700;
const VALUES: [&str; 16] = [
    "null",
    "false",
    "true",
    "-100",
    "-1.5",
    "-0",
    "0.0",
    "1",
    "1.0",
    "2.5e1",
    "9007199254740992",
    "9007199254740993",
    r#""""#,
    r#""a""#,
    r#""a\u0062""#,
    r#""é""#,
];

/// SQLite reads booleans as numbers, so each value gets the rank of its type.
const RANK: &str = "CASE type WHEN 'true' THEN 1 WHEN 'false' THEN 1 WHEN 'integer' THEN 2 WHEN 'real' THEN 2 WHEN 'text' THEN 3 ELSE 0 END";

struct Model {
    leader: Leader,
    sqlite: Connection,
    random: StdRng,
}

impl Model {
    fn new(seed: u64) -> Model {
        let sqlite = Connection::open_in_memory().unwrap();
        let schema = "CREATE TABLE t (id TEXT PRIMARY KEY, document TEXT, expires BOOL); \
                      CREATE UNIQUE INDEX u ON t (document ->> 'u')";
        sqlite.execute_batch(schema).unwrap();
        let mut leader = Leader::new();
        let mut unique = definition("u");
        unique.unique = true;
        leader.create(&unique).unwrap();
        Model {
            leader,
            sqlite,
            random: StdRng::seed_from_u64(seed),
        }
    }

    fn value(&mut self) -> &'static str {
        VALUES.choose(&mut self.random).unwrap()
    }

    fn document(&mut self) -> String {
        let tags: Vec<_> = (0..self.random.random_range(0..5))
            .map(|_| self.value())
            .collect();
        let mut members = vec![
            format!(r#""a": {}"#, self.value()),
            format!(r#""b": {{"c": {}}}"#, self.value()),
            format!(r#""tags": [{}]"#, tags.join(",")),
            format!(r#""u": {}"#, self.random.random_range(0..20 * KEYS)),
        ];
        members.retain(|_| self.random.random_bool(0.9));
        format!("{{{}}}", members.join(","))
    }

    /// Runs an operation in SQLite. Returns it, with the reason for which it must fail.
    fn operation(&mut self) -> (Op, Option<&'static str>) {
        let number = self.random.random_range(0..KEYS);
        let key = format!("{number:04}");
        match self.random.random_range(0..100) {
            0 => (Op::put("t", key, "{"), Some(reason::BAD_DOCUMENT)),
            1 => (Op::get("missing", key), Some(reason::NO_SUCH_TREE)),
            2..4 => {
                let end = format!("{:04}", number + 5);
                self.sqlite
                    .execute("DELETE FROM t WHERE id >= ? AND id < ?", [&key, &end])
                    .unwrap();
                (Op::delete_range("t", key..end), None)
            }
            4..10 => {
                self.sqlite
                    .execute("DELETE FROM t WHERE id = ?", [&key])
                    .unwrap();
                (Op::delete("t", key), None)
            }
            choice => {
                let expires = choice < 16;
                let document = self.document();
                let upsert = "INSERT INTO t VALUES (?1, ?2, ?3) ON CONFLICT (id) DO UPDATE SET document = ?2, expires = ?3";
                let result = self.sqlite.execute(upsert, (&key, &document, expires));
                let failure = result.is_err().then_some(reason::DUPLICATE);
                if expires {
                    return (
                        Op::put_expiring("t", key, document, Duration::from_secs(1)),
                        failure,
                    );
                }
                (Op::put("t", key, document), failure)
            }
        }
    }

    fn write(&mut self) {
        self.sqlite.execute_batch("BEGIN").unwrap();
        let (operations, failures): (Vec<_>, Vec<_>) = (0..8).map(|_| self.operation()).unzip();
        let failure = failures.into_iter().flatten().next();
        let end = if failure.is_some() {
            "ROLLBACK"
        } else {
            "COMMIT"
        };
        self.sqlite.execute_batch(end).unwrap();
        assert_eq!(
            self.leader.run(operations).err().map(|error| error.reason),
            failure
        );
    }

    fn bound(&mut self) -> Option<IndexBound> {
        let mut bound = IndexBound::default();
        bound.value = self.value().to_owned();
        bound.exclusive = self.random.random();
        self.random.random_bool(0.5).then_some(bound)
    }

    fn query(&mut self, index: &str) -> IndexQuery {
        let fields = index.split(',').count();
        let mut query = everything(index);
        for _ in 0..self.random.random_range(0..=fields) {
            query.equal.push(self.value().to_owned());
        }
        if query.equal.len() < fields {
            query.lower = self.bound();
            query.upper = self.bound();
        }
        query.reverse = self.random.random();
        query.keys_only = self.random.random();
        query.limit = self.random.random_range(0..20);
        query
    }

    fn expected(&self, query: &IndexQuery) -> Vec<String> {
        let mut statement = self.sqlite.prepare(&sql_of(query)).unwrap();
        let rows = statement
            .query_map([], |row| row.get::<_, String>(0))
            .unwrap();
        let mut seen = std::collections::HashSet::new();
        rows.map(Result::unwrap)
            .filter(|key| seen.insert(key.clone()))
            .collect()
    }
}

fn sql_of(query: &IndexQuery) -> String {
    let literal = |json: &str| format!("(SELECT {RANK}, ifnull(atom, 0) FROM json_each('{json}'))");
    let direction = |descending| {
        if descending == query.reverse {
            "ASC"
        } else {
            "DESC"
        }
    };
    let mut joins = String::new();
    let mut conditions = String::new();
    let mut order = String::new();
    for (at, field) in definition(&query.index).fields.iter().enumerate() {
        joins += &format!(" LEFT JOIN json_each(document, '$.{}') f{at}", field.path);
        let rank = RANK.replace("type", &format!("f{at}.type"));
        let value = format!("ifnull(f{at}.atom, 0)");
        order += &format!("{rank} {0}, {value} {0}, ", direction(field.descending));
        if let Some(equal) = query.equal.get(at) {
            conditions += &format!(" AND ({rank}, {value}) = {}", literal(equal));
        }
        if at != query.equal.len() {
            continue;
        }
        for (bound, sign) in [(&query.lower, ">"), (&query.upper, "<")] {
            let Some(bound) = bound else { continue };
            let or_equal = if bound.exclusive { "" } else { "=" };
            conditions += &format!(
                " AND ({rank}, {value}) {sign}{or_equal} {}",
                literal(&bound.value)
            );
            if query.lower.is_none() || query.upper.is_none() {
                conditions += &format!(
                    " AND {rank} = (SELECT {RANK} FROM json_each('{}'))",
                    bound.value
                );
            }
        }
    }
    format!(
        "SELECT t.id FROM t {joins} WHERE true {conditions} ORDER BY {order} t.id {}",
        direction(false)
    )
}

#[test]
#[ignore = "long"]
fn every_query_agrees_with_sqlite() {
    let seeds = match std::env::var("CALAMUS_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => vec![1, 2],
    };
    for seed in seeds {
        println!("CALAMUS_SEED={seed}");
        let mut model = Model::new(seed);
        for _ in 0..200 {
            model.write();
        }
        for index in INDEXES {
            model.leader.create(&definition(index)).unwrap();
        }
        let mut found = 0;
        let mut during_builds = 0;
        for _ in 0..400 {
            let index = INDEXES.choose(&mut model.random).unwrap();
            model.write();
            match model.random.random_range(0..100) {
                0..3 => {
                    model.leader.settle();
                    model
                        .sqlite
                        .execute_batch("DELETE FROM t WHERE expires")
                        .unwrap();
                }
                3..9 => {
                    model
                        .leader
                        .rig
                        .call::<Layer>(&Request::drop("t", index))
                        .unwrap();
                    model.leader.create(&definition(index)).unwrap();
                }
                9..15 => model.leader.rig.change_leader(layers()),
                15..30 => _ = model.leader.rig.chores(),
                30..33 => assert_eq!(model.leader.faults(), ""),
                _ => {}
            }
            let query = model.query(index);
            match model.leader.keys(&query) {
                Ok(keys) => {
                    assert_eq!(keys, model.expected(&query), "{query:?}");
                    found += keys.len();
                }
                Err(error) => {
                    assert_eq!(error.reason, reason::INDEX_NOT_READY, "{error}");
                    during_builds += 1;
                }
            }
        }
        assert!(
            found > 10_000 && during_builds > 5,
            "{found}, {during_builds}"
        );
        model.leader.settle();
        assert_eq!(model.leader.faults(), "");
        assert_eq!(model.leader.derived_trees().len(), INDEXES.len() + 1);
    }
}
