//! An inverted index with ranked search.
//!
//!     cargo run -p calamus-engine --example search_index [NEW DIRECTORY]
//!
//! ```text
//! texts      document id      -> the text
//! postings   word             -> many of: document, how often the word is in its text, how many words that text has
//! totals     "texts", "words" -> how many there are
//! ```
//!
//! `postings` is a multi-value tree. The postings of a word are sorted by document and counted, so
//! a search knows how rare a word is without reading them. A rare word takes a few bytes of a
//! shared page, and a common word gets its own tree. One transaction updates a text and all its
//! index entries. Ranking uses BM25 (Robertson, Walker, Jones, Hancock-Beaulieu, Gatford: Okapi at
//! TREC-3, 1994).

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;

use calamus_engine::{Database, Entry, ReadError, Txn, WriteError};

type Result<T, E = Box<dyn Error>> = std::result::Result<T, E>;

const TREES: [&str; 3] = [TEXTS, POSTINGS, TOTALS];
const TEXTS: &str = "texts";
const POSTINGS: &str = "postings";
const TOTALS: &str = "totals";

/// Texts in a directory.
struct Index {
    database: Database,
}

/// A text that was found.
#[derive(Debug, PartialEq)]
struct Hit {
    document: u64,
    score: f64,
}

/// The lower-case words of a text, with their frequencies.
fn words(text: &str) -> BTreeMap<String, u64> {
    let mut found = BTreeMap::new();
    for word in text
        .split(|letter: char| !letter.is_alphanumeric())
        .filter(|word| !word.is_empty())
    {
        *found.entry(word.to_lowercase()).or_default() += 1;
    }
    found
}

/// The occurrence of a word in a text. The document is encoded first, so that postings sort by it.
/// Ranking uses the other fields.
#[derive(Clone, Copy)]
struct Posting {
    document: u64,
    /// How often the word is in the text.
    count: u64,
    /// How many words the text has.
    length: u64,
}

impl Posting {
    fn encode(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.document.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.count.to_le_bytes());
        bytes[16..].copy_from_slice(&self.length.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Self {
        let document = u64::from_be_bytes(bytes[..8].try_into().expect("a number has 8 bytes"));
        Self {
            document,
            count: number(&bytes[8..16]),
            length: number(&bytes[16..]),
        }
    }
}

/// The postings of a text, by word.
fn postings(document: u64, text: &str) -> BTreeMap<String, Posting> {
    let words = words(text);
    let length = words.values().sum();
    let mut postings = BTreeMap::new();
    for (word, count) in words {
        let posting = Posting {
            document,
            count,
            length,
        };
        postings.insert(word, posting);
    }
    postings
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes.try_into().expect("a number has 8 bytes"))
}

/// Adds to one of the totals. A total of 0 is deleted.
fn add_to_total(txn: &mut Txn<'_>, name: &str, change: i64) -> Result<(), WriteError> {
    let before = number_or_zero(txn.tree(TOTALS)?.get(name)?)?;
    let after = before.checked_add_signed(change);
    match after.expect("a total is never negative") {
        0 => txn.delete(TOTALS, name).map(drop),
        after => txn.put(TOTALS, name, after.to_le_bytes()).map(drop),
    }
}

impl Index {
    fn open(directory: &Path) -> Result<Self> {
        let database = Database::open(directory)?;
        database.transact(|txn| {
            txn.create_tree(TEXTS)?;
            txn.create_tree(TOTALS)?;
            txn.create_multi_tree(POSTINGS)
        })?;
        Ok(Self { database })
    }

    /// Inserts or replaces the text of a document.
    fn put(&self, document: u64, text: &str) -> Result<(), WriteError> {
        let written = self.database.transact(|txn| {
            Self::unindex(txn, document)?;
            txn.put(TEXTS, document.to_be_bytes(), text)?;
            let mut length = 0;
            for (word, posting) in postings(document, text) {
                txn.add(POSTINGS, word, posting.encode())?;
                length = posting.length;
            }
            add_to_total(txn, "texts", 1)?;
            add_to_total(txn, "words", length as i64)
        });
        written.map(drop)
    }

    /// Removes a document, if it exists.
    fn remove(&self, document: u64) -> Result<(), WriteError> {
        self.database
            .transact(|txn| Self::unindex(txn, document))
            .map(drop)
    }

    fn unindex(txn: &mut Txn<'_>, document: u64) -> Result<(), WriteError> {
        let Some(text) = txn.tree(TEXTS)?.get(document.to_be_bytes())? else {
            return Ok(());
        };
        let text = text.value.to_vec()?;
        let mut length = 0;
        for (word, posting) in postings(document, &String::from_utf8_lossy(&text)) {
            txn.remove_value(POSTINGS, word, posting.encode())?;
            length = posting.length;
        }
        txn.delete(TEXTS, document.to_be_bytes())?;
        add_to_total(txn, "texts", -1)?;
        add_to_total(txn, "words", -(length as i64))
    }

    fn text(&self, document: u64) -> Result<Option<String>> {
        let snapshot = self.database.snapshot();
        let Some(entry) = snapshot.tree(TEXTS)?.get(document.to_be_bytes())? else {
            return Ok(None);
        };
        let text = entry.value.to_vec()?;
        Ok(Some(String::from_utf8_lossy(&text).into_owned()))
    }

    /// The best matches for a query, in descending order of score. Reads from a single snapshot.
    fn search(&self, query: &str, limit: usize) -> Result<Vec<Hit>> {
        let snapshot = self.database.snapshot();
        let totals = snapshot.tree(TOTALS)?;
        let total = |name: &str| number_or_zero(totals.get(name)?);
        let texts = total("texts")? as f64;
        let all_words = total("words")? as f64;

        let mut scores: BTreeMap<u64, f64> = BTreeMap::new();
        for word in words(query).keys() {
            let mut postings = snapshot.tree(POSTINGS)?.values(word)?;
            let holders = postings.count() as f64;
            let rarity = (1.0_f64 + (texts - holders + 0.5) / (holders + 0.5)).ln();
            while postings.next()? {
                let Posting {
                    document,
                    count,
                    length,
                } = Posting::decode(postings.value());
                let count = count as f64;
                let length = length as f64;
                // The BM25 parameters k1 and b.
                const SATURATION: f64 = 1.2;
                const LENGTH: f64 = 0.75;
                let norm = 1.0 - LENGTH + LENGTH * length * texts / all_words;
                *scores.entry(document).or_default() +=
                    rarity * count * (SATURATION + 1.0) / (count + SATURATION * norm);
            }
        }

        let mut hits: Vec<Hit> = scores
            .into_iter()
            .map(|(document, score)| Hit { document, score })
            .collect();
        hits.sort_by(|a, b| {
            b.score
                .total_cmp(&a.score)
                .then(a.document.cmp(&b.document))
        });
        hits.truncate(limit);
        Ok(hits)
    }

    /// The number of keys and pages of a tree. Needs no scan.
    fn size(&self, tree: &str) -> Result<(u64, u64), ReadError> {
        let info = self.database.snapshot().tree_info(tree)?;
        Ok(info.map_or((0, 0), |info| (info.entries, info.pages)))
    }
}

fn number_or_zero(entry: Option<Entry<'_>>) -> Result<u64, ReadError> {
    match entry {
        Some(entry) => Ok(number(&entry.value.to_vec()?)),
        None => Ok(0),
    }
}

const BIRDS: [(u64, &str); 5] = [
    (
        1,
        "The heron is a grey bird. A heron wades in the water and waits.",
    ),
    (2, "The swift sleeps on the wing."),
    (3, "A kingfisher dives into the water for fish."),
    (
        4,
        "The bittern is a heron of the reeds, shy and rarely seen.",
    ),
    (5, "Gulls follow the plough."),
];

fn documents(hits: &[Hit]) -> Vec<u64> {
    hits.iter().map(|hit| hit.document).collect()
}

fn run(directory: &Path) -> Result<()> {
    let index = Index::open(directory)?;
    for (document, text) in BIRDS {
        index.put(document, text)?;
    }
    let hits = index.search("heron water", 10)?;
    for hit in &hits {
        println!(
            "{:.2}  {}",
            hit.score,
            index.text(hit.document)?.expect("it was found")
        );
    }
    assert_eq!(hits[0].document, 1, "both words, one of them twice");
    assert_eq!(hits.len(), 3);
    assert_eq!(documents(&index.search("KINGFISHER", 10)?), [3]);
    assert_eq!(index.search("ostrich", 10)?, []);

    index.put(5, "Gulls steal from the heron, too.")?;
    assert!(
        documents(&index.search("plough", 10)?).is_empty(),
        "the old text is not found any more"
    );
    assert!(documents(&index.search("heron", 10)?).contains(&5));

    // A common word gets its own pages, and releases them when it becomes rare.
    let common = 100..500;
    for document in common.clone() {
        index.put(document, &format!("Feather number {document}"))?;
    }
    let (_, pages) = index.size(POSTINGS)?;
    assert!(pages > 4, "{pages} pages of postings");
    assert_eq!(index.search("feather", 1000)?.len(), common.clone().count());
    assert_eq!(
        documents(&index.search("feather 321", 1)?),
        [321],
        "the rare word decides"
    );
    for document in common {
        index.remove(document)?;
    }
    assert!(index.size(POSTINGS)?.1 < pages);

    drop(index);
    let index = Index::open(directory)?;
    assert_eq!(
        documents(&index.search("heron water", 1)?),
        [1],
        "it is the same after reopening"
    );
    for (document, _) in BIRDS {
        index.remove(document)?;
    }
    for tree in TREES {
        assert_eq!(index.size(tree)?, (0, 0), "nothing is left in {tree}");
    }
    Ok(())
}

fn main() -> Result<()> {
    match std::env::args_os().nth(1) {
        Some(directory) => run(directory.as_ref()),
        None => run(tempfile::tempdir()?.path()),
    }
}

#[test]
fn it_runs() {
    run(tempfile::tempdir().unwrap().path()).unwrap();
}
