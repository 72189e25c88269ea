//! Finds the fields of an index that no document has.
//!
//! It looks at the data each time, and stores nothing. So it costs a write nothing, and holds for an
//! index that was made before its documents, or by an older version. It reads the tree from both ends
//! until it has seen each field, which the first document usually shows.

use calamus_replication::layer::{LayerError, State};
use serde_json::Value;

use crate::{Definition, Index, Kind, Work, json};

/// The [steps](Work) of a survey for the status of an index: some thousand documents.
const STATUS_STEPS: u64 = 500_000;
/// Those for a query that has found nothing: some dozen.
pub const QUERY_STEPS: u64 = 4_000;
/// A larger document does not serve as an example of the fields that exist.
const MAX_EXAMPLE_BYTES: usize = 32 << 10;
const MAX_EXAMPLE_FIELDS: usize = 200;
const LISTED_FIELDS: usize = 8;

/// Something that the index is meant to hold, and that was not found.
pub struct Gap {
    pub warning: String,
    /// Otherwise the field may only be rare.
    pub is_evident: bool,
}

/// What some documents of a tree have shown.
struct Sample<'a> {
    /// The paths at which none has a value.
    unseen: Vec<&'a str>,
    keys: u64,
    example: Option<Vec<u8>>,
}

/// The warnings for the status of an index.
pub(crate) fn warnings<K: Kind>(
    state: &impl State,
    index: &Index<K>,
) -> Result<Vec<String>, LayerError> {
    let gaps = gaps(state, index, |_| true, STATUS_STEPS, &Work::on_snapshot())?;
    Ok(gaps.into_iter().map(|gap| gap.warning).collect())
}

/// Looks for the fields whose places `is_wanted` takes, for about `steps`. An empty tree has no gaps.
pub fn gaps<K: Kind>(
    state: &impl State,
    index: &Index<K>,
    is_wanted: impl Fn(usize) -> bool,
    steps: u64,
    work: &Work,
) -> Result<Vec<Gap>, LayerError> {
    let tree = state.tree_info(index.definition.tree())?;
    let tree_keys = tree.map_or(0, |tree| tree.entries);
    if tree_keys == 0 {
        return Ok(Vec::new());
    }
    if index.stored.skipped == tree_keys {
        return Ok(vec![all_are_skipped(index)]);
    }

    let is_ready = index.is_ready(state)?;
    let mut paths = Vec::new();
    let mut known_to_lack = Vec::new();
    for (place, path) in index.definition.paths().enumerate() {
        if !is_wanted(place) {
            continue;
        }
        if is_ready && let Some(holds) = K::holds_field(state, index, place)? {
            if holds {
                continue;
            }
            known_to_lack.push(path);
        }
        paths.push(path);
    }

    let sample = Sample::take(state, index, paths, tree_keys, steps, work)?;
    if sample.unseen.is_empty() {
        let gaps = known_to_lack.iter().map(|path| empty_field(index, path));
        return Ok(gaps.collect());
    }
    let example = sample.example.unwrap_or_default();
    work.spend(example.len() as u64)?;
    let existing = paths_in(&example);
    let gaps = sample.unseen.iter().map(|path| {
        let is_certain = sample.keys == tree_keys || known_to_lack.contains(path);
        missing_field(index, path, is_certain, &existing)
    });
    Ok(gaps
        .filter(|gap| gap.is_evident || sample.keys > 0)
        .collect())
}

impl<'a> Sample<'a> {
    fn take<K: Kind>(
        state: &impl State,
        index: &Index<K>,
        unseen: Vec<&'a str>,
        tree_keys: u64,
        steps: u64,
        work: &Work,
    ) -> Result<Self, LayerError> {
        let mut sample = Sample {
            unseen,
            keys: 0,
            example: None,
        };
        let Some(mut cursor) = state.cursor(index.definition.tree())? else {
            return Ok(sample);
        };
        for is_forward in [true, false] {
            let end = work.spent() + steps / 2;
            let mut at_entry = if is_forward {
                cursor.first()?
            } else {
                cursor.last()?
            };
            while at_entry && !sample.unseen.is_empty() && sample.keys < tree_keys {
                let bytes = cursor.value().len();
                if work.spent() + bytes as u64 / json::PARSED_BYTES_PER_STEP > end {
                    break;
                }
                let value = cursor.value().to_vec()?;
                work.spend_on_value(bytes)?;
                work.spend(json::steps(&value, index.definition.paths()))?;
                sample.add(value);
                at_entry = if is_forward {
                    cursor.next()?
                } else {
                    cursor.previous()?
                };
            }
        }
        Ok(sample)
    }

    fn add(&mut self, value: Vec<u8>) {
        self.keys += 1;
        let Ok(fields) = json::fields(&value, self.unseen.iter().copied()) else {
            return;
        };
        let paths = self.unseen.iter().zip(fields);
        let empty = paths.filter(|(_, values)| values.iter().all(|value| *value == "null"));
        self.unseen = empty.map(|(path, _)| *path).collect();
        if value.len() <= MAX_EXAMPLE_BYTES {
            self.example.get_or_insert(value);
        }
    }
}

fn all_are_skipped<K: Kind>(index: &Index<K>) -> Gap {
    let has_fields = index.definition.paths().next().is_some();
    let document = if has_fields {
        "a JSON object"
    } else {
        "UTF-8 text"
    };
    let warning = format!(
        "{index} holds no document: it skips all values, because none of them is {document}; `calamus scan` shows them"
    );
    Gap {
        warning,
        is_evident: true,
    }
}

/// Documents have the field, but it gives the index nothing, as the blank column of a table does.
fn empty_field<K: Kind>(index: &Index<K>, path: &str) -> Gap {
    let warning = format!(
        "{index} finds nothing: its field {path:?} has only empty values or punctuation; `calamus scan` shows them"
    );
    Gap {
        warning,
        is_evident: true,
    }
}

fn missing_field<K: Kind>(
    index: &Index<K>,
    path: &str,
    is_certain: bool,
    existing: &[String],
) -> Gap {
    let subject = if is_certain {
        "no document"
    } else {
        "none of the first and last documents"
    };
    let mut warning = format!("{subject} has a value in the field {path:?} of {index}");
    let similar = existing.iter().find(|other| is_slip_for(path, other));
    if let Some(other) = similar {
        warning +=
            &format!("; if you mean {other:?}, drop the index, and create it with that field");
    } else if !existing.is_empty() {
        let listed = existing.iter().take(LISTED_FIELDS);
        let listed: Vec<_> = listed.map(|other| format!("{other:?}")).collect();
        warning += &format!("; the documents have fields such as {}", listed.join(", "));
    }
    Gap {
        warning,
        is_evident: is_certain || similar.is_some(),
    }
}

/// Whether `given` differs only in case or punctuation from `meant`, or from its last name.
fn is_slip_for(given: &str, meant: &str) -> bool {
    let letters = |path: &str| {
        path.to_lowercase()
            .replace(|letter: char| !letter.is_alphanumeric(), "")
    };
    let last_name = meant.rsplit('.').next().unwrap_or(meant);
    given != meant && [letters(meant), letters(last_name)].contains(&letters(given))
}

/// The paths at which a document has values.
fn paths_in(document: &[u8]) -> Vec<String> {
    let mut paths = Vec::new();
    add_paths(
        &serde_json::from_slice(document).unwrap_or_default(),
        "",
        &mut paths,
    );
    paths
}

fn add_paths(value: &Value, path: &str, paths: &mut Vec<String>) {
    if paths.len() == MAX_EXAMPLE_FIELDS || path.len() > json::MAX_PATH_BYTES {
        return;
    }
    match value {
        Value::Null => {}
        Value::Array(elements) => add_paths(elements.first().unwrap_or(&Value::Null), path, paths),
        Value::Object(members) => {
            let dot = if path.is_empty() { "" } else { "." };
            for (name, member) in members {
                let name = name.replace('\\', r"\\").replace('.', r"\.");
                add_paths(member, &[path, dot, &name].concat(), paths);
            }
        }
        _ => paths.push(path.to_owned()),
    }
}
