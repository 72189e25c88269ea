//! Warns of the conditions of a query that do not fit what their fields hold.
//!
//! Values sort by their type first. So among the entries that meet the earlier conditions, one seek
//! tells whether a field has any value of a type. A mismatch is no error, because a field may hold
//! several types, and a program may rightly ask for one that is absent today.

use calamus_indexing::{Index, Work, survey};
use calamus_proto::v1::IndexQuery;
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, State};

use crate::encoding::{self, FALSE, NEGATIVE, NULL, POSITIVE, STRING, TRUE};
use crate::secondary::Secondary;
use crate::span::{self, Span};

/// The values whose encodings begin with anything from `least` to `greatest`.
#[derive(Clone, Copy, PartialEq)]
struct Class {
    name: &'static str,
    least: &'static [u8],
    greatest: &'static [u8],
}

const NULLS: Class = Class::new("null", &[NULL], &[NULL]);
const BOOLEANS: Class = Class::new("boolean", &[FALSE], &[TRUE]);
const NUMBERS: Class = Class::new("number", &[NEGATIVE], &[POSITIVE]);
const STRINGS: Class = Class::new("string", &[STRING], &[STRING]);
const ALL_BUT_NULLS: Class = Class::new("value", &[FALSE], &[STRING]);
/// The strings that begin with a digit.
const NUMERALS: Class = Class::new("string", &[STRING, b'0' + 1], &[STRING, b'9' + 1]);
const TYPES: [Class; 3] = [STRINGS, NUMBERS, BOOLEANS];

impl Class {
    const fn new(name: &'static str, least: &'static [u8], greatest: &'static [u8]) -> Class {
        Class {
            name,
            least,
            greatest,
        }
    }

    fn contains(self, encoded: &[u8]) -> bool {
        let start = encoded.get(..self.least.len());
        start.is_some_and(|start| (self.least..=self.greatest).contains(&start))
    }

    /// The values that a person takes for the same type as this one.
    fn mistaken_for(encoded: &[u8]) -> Option<Class> {
        if NUMBERS.contains(encoded) {
            return Some(NUMERALS);
        }
        NUMERALS.contains(encoded).then_some(NUMBERS)
    }
}

/// One field of the entries that begin with `prefix`.
struct Column<'a, S> {
    state: &'a S,
    index: &'a Index<Secondary>,
    place: usize,
    prefix: Vec<u8>,
}

/// Whether any document has a value in the first field.
pub fn holds_first_field(state: &impl State, index: &Index<Secondary>) -> Result<bool, LayerError> {
    Column::first(state, index).holds(ALL_BUT_NULLS)
}

/// The warnings of a valid query.
pub fn warnings(
    state: &impl State,
    index: &Index<Secondary>,
    query: &IndexQuery,
    has_found: bool,
    work: &Work,
) -> Result<Vec<String>, LayerError> {
    let mut warnings = Vec::new();
    let mut column = Column::first(state, index);
    for value in &query.equal {
        let encoded = column.encode(value)?;
        warnings.extend(column.warning(&encoded, has_found, work)?);
        column.advance(encoded);
    }

    // A range with one bound finds only values of that bound's type.
    let is_held = has_found && (query.lower.is_none() || query.upper.is_none());
    let mut bounds = Vec::new();
    for bound in query.lower.iter().chain(&query.upper) {
        let encoded = column.encode(&bound.value)?;
        warnings.extend(column.warning(&encoded, is_held, work)?);
        bounds.push(encoded);
    }
    if !bounds.is_sorted() {
        let text = "the lower bound sorts after the upper one, so the range is empty; the lesser value \
                    comes first also for a descending field, and strings compare letter by letter";
        warnings.push(text.to_owned());
    }
    if query.equal.is_empty() && bounds.is_empty() {
        warnings.extend(column.gap(work)?);
    }
    warnings.dedup();
    Ok(warnings)
}

impl<'a, S: State> Column<'a, S> {
    fn first(state: &'a S, index: &'a Index<Secondary>) -> Self {
        Column {
            state,
            index,
            place: 0,
            prefix: Vec::new(),
        }
    }

    /// Moves to the next field of the entries that have this value.
    fn advance(&mut self, mut encoded: Vec<u8>) {
        if self.index.definition.fields[self.place].descending {
            encoding::invert(&mut encoded);
        }
        self.prefix.extend(encoded);
        self.place += 1;
    }

    fn encode(&self, value: &str) -> Result<Vec<u8>, LayerError> {
        let encoded = span::encode(&self.index.definition.fields[self.place], value);
        encoded.map_err(|text| LayerError::invalid(reason::BAD_QUERY, text))
    }

    fn holds(&self, class: Class) -> Result<bool, LayerError> {
        let field = &self.index.definition.fields[self.place];
        let span = Span::between(&self.prefix, field, class.least, class.greatest);
        let Some(mut entries) = self.state.cursor(self.index.home())? else {
            return Ok(false);
        };
        Ok(entries.seek(&span.start)? && span.contains(entries.key()))
    }

    /// `is_held` saves a seek if the field is known to hold the value's type.
    fn warning(
        &self,
        encoded: &[u8],
        is_held: bool,
        work: &Work,
    ) -> Result<Option<String>, LayerError> {
        let Some(asked) = TYPES.into_iter().find(|class| class.contains(encoded)) else {
            return Ok(None);
        };
        if is_held || self.holds(asked)? {
            if let Some(other) = Class::mistaken_for(encoded)
                && self.holds(other)?
            {
                return Ok(Some(self.other_type(asked, "also holds", other)));
            }
            return Ok(None);
        }
        for other in TYPES {
            if self.holds(other)? {
                return Ok(Some(self.other_type(asked, "holds", other)));
            }
        }
        if self.place > 0 && !self.holds(NULLS)? {
            // No document meets the earlier conditions.
            return Ok(None);
        }
        self.gap(work)
    }

    fn gap(&self, work: &Work) -> Result<Option<String>, LayerError> {
        let is_wanted = |place| place == self.place;
        let mut gaps = survey::gaps(self.state, self.index, is_wanted, survey::QUERY_STEPS, work)?;
        Ok(gaps.pop().map(|gap| gap.warning))
    }

    fn other_type(&self, asked: Class, holds: &str, held: Class) -> String {
        let advice = if asked == NUMBERS && held != BOOLEANS {
            "ask for a string, in double quotes, or store numbers, as `calamus load --type COLUMN=number` does".to_owned()
        } else {
            format!("ask for a {}", held.name)
        };
        let path = &self.index.definition.fields[self.place].path;
        format!(
            "the field {path:?} of {} {holds} {}s, but the query compares it with a {}; {advice}",
            self.index, held.name, asked.name
        )
    }
}
