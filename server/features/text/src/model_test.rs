//! Random writes, rollbacks and expiries during builds, folds and merges, with ever new leaders.
//! SQLite's FTS5 gets our terms, and must find the same documents with the same scores.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_client::{Op, TextQuery};
use calamus_proto::v1::TextMatches;
use rand::prelude::*;
use rusqlite::Connection;
use serde_json::json;

use crate::analysis::Analysis;
use crate::kind::TextIndex;
use crate::rig_test::{Leader, definition, keys, query, seeded};
use crate::store::{Agenda, LANES, PostingSegment, Record, TAIL};
use crate::upkeep;

/// The first ones are drawn most often.
const WORDS: [&str; 16] = [
    "the", "run", "Running", "runs", "rung", "São", "sao", "bird", "birds", "bi", "Осло", "42",
    "wren", "wrens", "zebra", "a",
];
/// Our prefixes, and those of the same words as [`token`] writes them.
const PREFIXES: [(&str, &str); 6] = [
    ("r", "r"),
    ("runn", "run0runn"),
    ("bi", "bi"),
    ("birds", "bird0"),
    ("Ос", "ос"),
    ("q", "q"),
];
const KEYS: u32 = 600;
/// It keeps FTS5's phrases within one value, but counts as a word there.
const GAP: &str = " gap ";

fn english() -> Analysis {
    Analysis::new(2, "english").unwrap()
}

fn stem(word: &str) -> String {
    let terms = english().terms_to_find(word);
    String::from_utf8_lossy(&terms[0]).replace('\0', "0")
}

/// FTS5 has one token at each position, so this has both the stem and the whole form.
fn token(word: &str) -> String {
    stem(word) + &english().plain(word)
}

/// A query in both languages.
struct Question {
    ours: String,
    theirs: String,
}

struct Model {
    leader: Leader,
    sqlite: Connection,
    random: StdRng,
    has_arrays: bool,
    matches: usize,
}

impl Model {
    fn word(&mut self) -> &'static str {
        let choices = self.random.random_range(1..=WORDS.len());
        WORDS[self.random.random_range(0..choices)]
    }

    /// A text, and its tokens.
    fn text(&mut self) -> (String, String) {
        let count = self.random.random_range(0..7);
        let words: Vec<_> = (0..count).map(|_| self.word()).collect();
        let tokens: Vec<_> = words.iter().copied().map(token).collect();
        (words.join(", "), tokens.join(" "))
    }

    fn put(&mut self, key: u32, padding_bytes: usize) -> Op {
        let (title, title_tokens) = self.text();
        let values = if self.has_arrays { 3 } else { 1 };
        let (body, body_tokens): (Vec<_>, Vec<_>) = (0..values).map(|_| self.text()).unzip();
        let expires = padding_bytes == 0 && self.random.random_ratio(1, 10);
        let row = (key, title_tokens, body_tokens.join(GAP), expires);
        let replace = "REPLACE INTO t (rowid, title, body, expires) VALUES (?, ?, ?, ?)";
        self.sqlite.execute(replace, row).unwrap();

        let document = json!({"title": title, "body": body, "other": "the"});
        let value = document.to_string() + &" ".repeat(padding_bytes);
        if expires {
            return Op::put_expiring("t", format!("{key:03}"), value, Duration::from_secs(60));
        }
        Op::put("t", format!("{key:03}"), value)
    }

    fn operation(&mut self) -> Op {
        let key = self.random.random_range(0..KEYS);
        let delete = "DELETE FROM t WHERE rowid >= ? AND rowid < ?";
        match self.random.random_range(0..60) {
            0 => {
                self.sqlite.execute(delete, (key, key + 20)).unwrap();
                Op::delete_range("t", format!("{key:03}")..format!("{:03}", key + 20))
            }
            1..8 => {
                self.sqlite.execute(delete, (key, key + 1)).unwrap();
                Op::delete("t", format!("{key:03}"))
            }
            _ => self.put(key, 0),
        }
    }

    fn is_ready(&self) -> bool {
        TextIndex::ready(&self.leader.rig.read(), "t", "i").is_ok()
    }

    fn transact(&mut self) {
        self.sqlite.execute_batch("BEGIN").unwrap();
        let count = self.random.random_range(1..12);
        let mut operations: Vec<_> = (0..count).map(|_| self.operation()).collect();
        if self.random.random_ratio(1, 6) {
            operations.push(Op::put("t", "0", "no document"));
            assert_eq!(
                self.leader.run(operations).unwrap_err().reason,
                "bad_document"
            );
            self.sqlite.execute_batch("ROLLBACK").unwrap();
            return;
        }
        self.sqlite.execute_batch("COMMIT").unwrap();
        if !self.is_ready() {
            self.leader.run(operations).unwrap();
            return;
        }
        let question = self.question(1);
        let search = TextQuery::new(&question.ours).limit(1000).keys_only();
        operations.push(Op::search_text("t", "i", search));
        let found = self.leader.run(operations).unwrap();
        self.compare(&question, &found, 1);
    }

    fn phrase(&mut self) -> Question {
        let count = *[1, 1, 1, 2, 2, 3].choose(&mut self.random).unwrap();
        let mut ours: Vec<_> = (0..count).map(|_| self.word()).collect();
        let mut theirs: Vec<_> = ours.iter().copied().map(stem).collect();
        let mut star = "";
        if self.random.random_ratio(1, 4) {
            let (our_prefix, their_prefix) = PREFIXES.choose(&mut self.random).unwrap();
            ours[count - 1] = our_prefix;
            theirs[count - 1] = their_prefix.to_string();
            star = "*";
        }
        let field = ["", "", "", "title:", "body:"]
            .choose(&mut self.random)
            .unwrap();
        let quote = if count > 1 { "\"" } else { "" };
        Question {
            ours: format!("{field}{quote}{}{quote}{star}", ours.join(" ")),
            theirs: format!("{field}{}*", theirs.join("* + ")),
        }
    }

    fn question(&mut self, depth: u32) -> Question {
        if depth == 0 {
            return self.phrase();
        }
        let operators = [
            ("", "AND"),
            ("AND", "AND"),
            ("OR", "OR"),
            ("OR", "OR"),
            ("NOT", "NOT"),
        ];
        let Question {
            mut ours,
            mut theirs,
        } = self.question(depth - 1);
        for _ in 0..self.random.random_range(0..=depth) {
            let (our_operator, their_operator) = operators.choose(&mut self.random).unwrap();
            let next = self.question(depth - 1);
            ours += &format!(" {our_operator} {}", next.ours);
            theirs += &format!(" {their_operator} {}", next.theirs);
        }
        Question {
            ours: format!("({ours})"),
            theirs: format!("({theirs})"),
        }
    }

    fn search(&mut self) {
        let depth = self.random.random_range(0..=2);
        let question = self.question(depth);
        let mut request = query(&question.ours);
        request.keys_only = true;
        let all = self.leader.search(&request).unwrap();
        self.compare(&question, &all, depth);

        request.limit = 5;
        request.offset = 3;
        let page = self.leader.search(&request).unwrap();
        assert_eq!(page.total, all.total);
        assert!(page.matches.iter().eq(all.matches.iter().skip(3).take(5)));
    }

    fn compare(&mut self, question: &Question, found: &TextMatches, depth: u32) {
        let Question { ours, theirs } = question;
        let select = "SELECT format('%03d', rowid), -bm25(t) FROM t WHERE t MATCH ?";
        let mut select = self.sqlite.prepare_cached(select).unwrap();
        let rows = select.query_map([theirs], |row| <(String, f64)>::try_from(row));
        let expected: BTreeMap<_, _> = rows.unwrap().map(Result::unwrap).collect();

        assert_eq!(found.total, expected.len() as u64, "{ours}");
        assert!(found.matches.is_sorted_by(|a, b| a.score >= b.score));
        let scores = found.matches.iter().map(|found| found.score);
        let scores: BTreeMap<_, _> = keys(found).into_iter().zip(scores).collect();
        assert!(scores.keys().eq(expected.keys()), "{ours}");
        self.matches += scores.len();
        // In nested queries, FTS5 may also score the phrases of an alternative that does not match.
        if self.has_arrays || depth > 1 {
            return;
        }
        for (key, score) in scores {
            let expected = expected[&key];
            assert!(
                (score / expected - 1.0).abs() < 1e-9,
                "{ours}: {key} has {score}, not {expected}"
            );
        }
    }

    /// Steps of the upkeep are small here, so that writes and searches fall between them.
    fn small_step(&mut self) {
        let bytes = *[1, 100, 500, 3000].choose(&mut self.random).unwrap();
        self.leader.rig.now += Duration::from_millis(250);
        self.leader
            .as_layer(move |txn, index| upkeep::step(txn, index, bytes).map(drop))
            .unwrap();
    }

    fn expire(&mut self) {
        // Lifetimes count at most half a second between two chores.
        for _ in 0..150 {
            self.leader.settle(1);
        }
        self.sqlite
            .execute_batch("DELETE FROM t WHERE expires")
            .unwrap();
    }

    fn build(&mut self) {
        // The padding divides the build into several steps.
        let puts: Vec<_> = (0..KEYS).map(|key| self.put(key, 8000)).collect();
        self.leader.run(puts).unwrap();
        self.leader
            .create(&definition(&["title", "body"], "english"))
            .unwrap();
        assert!(!self.is_ready());
        while !self.is_ready() {
            self.transact();
            self.small_step();
            self.leader.rig.chores();
            self.leader.rig.chores();
            assert_eq!(self.leader.faults(), "");
        }
    }
}

fn agrees_with_fts5(has_arrays: bool) {
    let sqlite = Connection::open_in_memory().unwrap();
    let schema =
        "CREATE VIRTUAL TABLE t USING fts5(title, body, expires UNINDEXED, tokenize = ascii)";
    sqlite.execute_batch(schema).unwrap();
    let mut model = Model {
        leader: Leader::new(),
        sqlite,
        random: seeded(),
        has_arrays,
        matches: 0,
    };
    model.build();

    let mut most_merges = 0;
    for round in 1..=200 {
        model.transact();
        model.small_step();
        if round % 100 == 0 {
            model.expire();
        }
        model.search();
        if round % 20 == 0 {
            assert_eq!(model.leader.faults(), "");
        }
        let agenda = Agenda::load(&model.leader.rig.read(), &model.leader.index()).unwrap();
        most_merges = most_merges.max(agenda.merges.len());
    }
    assert!(
        most_merges >= 2 && model.matches > 10_000,
        "the run is too tame"
    );

    let mut leader = model.leader;
    assert_eq!(leader.count(TAIL), 0);
    leader.run([Op::delete_range("t", ..)]).unwrap();
    leader.settle(1);
    assert!(
        PostingSegment::all(&leader.rig.read(), &leader.index())
            .unwrap()
            .is_empty()
    );
    assert_eq!(LANES.map(|lane| leader.count(lane)), [0; 4]);
    assert_eq!(leader.faults(), "");
}

#[test]
#[ignore = "long"]
fn matches_and_scores_agree_with_fts5() {
    agrees_with_fts5(false);
}

#[test]
#[ignore = "long"]
fn matches_in_arrays_agree_with_fts5() {
    agrees_with_fts5(true);
}
