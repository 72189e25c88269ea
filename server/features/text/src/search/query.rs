//! Parses a query into phrases, and a condition on them.
//!
//! A text that breaks the syntax is taken as plain words as a whole. To keep some of its operators
//! would guess at what was meant, and could exclude the very document whose title was typed.

use calamus_proto::v1::TextIndexDefinition;
use tantivy_query_grammar::{Occur, UserInputAst, UserInputLeaf, UserInputLiteral, parse_query};

use super::tidy::{MALFORMED, tidy};
use crate::analysis::{Analysis, has_words};

const MAX_QUERY_BYTES: usize = 1024;
/// Among plain words, these count as spaces.
const SYNTAX: &str = "()[]{}<>|^~“”„";
const ONLY_EXCLUDES: &str =
    "has a part that only excludes; say what to find too, as in `york NOT new`";

#[derive(Debug, PartialEq, Eq)]
pub struct Query {
    pub phrases: Vec<Phrase>,
    pub condition: Condition,
    /// Why it was taken as plain words. It continues "the query ...".
    pub flaw: Option<String>,
}

/// Words that must follow each other. Most phrases have only one.
#[derive(Debug, PartialEq, Eq)]
pub struct Phrase {
    /// Its place among the fields of the index.
    pub field: Option<u64>,
    pub words: Vec<Word>,
}

/// A word matches each of `terms`, and each term that begins with `prefix`.
#[derive(Debug, PartialEq, Eq)]
pub struct Word {
    pub terms: Vec<Vec<u8>>,
    pub prefix: Option<Vec<u8>>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Condition {
    /// Its place in [`Query::phrases`].
    Phrase(usize),
    Any(Vec<Condition>),
    All {
        /// Never empty.
        required: Vec<Condition>,
        excluded: Vec<Condition>,
    },
}

impl Query {
    /// Parses a query for an index of this version. Fails only if it is too long.
    pub fn parse(
        definition: &TextIndexDefinition,
        version: u32,
        text: &str,
    ) -> Result<Query, String> {
        if text.len() > MAX_QUERY_BYTES {
            return Err(format!(
                "the `query` has more than {MAX_QUERY_BYTES} bytes; shorten it"
            ));
        }
        let mut parser = Parser {
            analysis: Analysis::new(version, &definition.language)?,
            phrases: Vec::new(),
        };
        let (condition, flaw) = match parser.parse(text, &definition.fields) {
            Ok(condition) => (condition, None),
            Err(flaw) => (parser.plain_words(text), Some(flaw)),
        };
        Ok(Query {
            phrases: parser.phrases,
            condition,
            flaw,
        })
    }

    /// The number of words in all its phrases.
    pub fn words(&self) -> u64 {
        self.phrases
            .iter()
            .map(|phrase| phrase.words.len() as u64)
            .sum()
    }

    /// Tells whether any of its words matches a term.
    pub fn term_filter(&self) -> impl Fn(&[u8]) -> bool {
        let words = self.phrases.iter().flat_map(|phrase| &phrase.words);
        let mut starts: Vec<_> = words
            .flat_map(|word| word.terms.iter().chain(&word.prefix))
            .collect();
        starts.sort_unstable();
        starts.dedup_by(|longer, shorter| longer.starts_with(shorter));
        move |term| {
            let earlier = &starts[..starts.partition_point(|start| &start[..] <= term)];
            earlier.last().is_some_and(|start| term.starts_with(start))
        }
    }
}

impl Phrase {
    /// The term whose postings are exactly the matches, if there is one.
    pub fn only_term(&self) -> Option<&[u8]> {
        if let [word] = &self.words[..]
            && let [term] = &word.terms[..]
            && word.prefix.is_none()
            && self.field.is_none()
        {
            return Some(term);
        }
        None
    }
}

struct Parser {
    analysis: Analysis,
    phrases: Vec<Phrase>,
}

impl Parser {
    fn parse(&mut self, text: &str, fields: &[String]) -> Result<Condition, String> {
        let tree = parse_query(&tidy(text, fields)?).map_err(|_| MALFORMED)?;
        self.condition(&tree)
    }

    /// Begins again, and requires all words. A star still ends a prefix.
    fn plain_words(&mut self, text: &str) -> Condition {
        self.phrases.clear();
        let pieces = text.split(|letter: char| letter.is_whitespace() || SYNTAX.contains(letter));
        let pieces = pieces.flat_map(|piece| piece.split_inclusive([':', '*']));
        let mut pieces: Vec<&str> = pieces.filter(|piece| has_words(piece)).collect();
        // Without these, both "Portland OR" and the unfinished "cats AND" find their documents.
        let is_conjunction = |piece: &&str| ["AND", "OR"].contains(piece);
        if !pieces.iter().all(is_conjunction) {
            pieces.retain(|piece| !is_conjunction(piece));
        }

        let mut required = Vec::new();
        for piece in pieces {
            required.extend(self.phrase(piece, None, piece.ends_with('*')));
        }
        if required.is_empty() {
            return Condition::Any(Vec::new());
        }
        Condition::All {
            required,
            excluded: Vec::new(),
        }
    }

    fn condition(&mut self, tree: &UserInputAst) -> Result<Condition, String> {
        if let UserInputAst::Leaf(leaf) = tree
            && let UserInputLeaf::Literal(literal) = &**leaf
        {
            return self.literal(literal);
        }
        let UserInputAst::Clause(parts) = tree else {
            return Err(MALFORMED.to_owned());
        };
        let mut alternatives = Vec::new();
        let mut required = Vec::new();
        let mut excluded = Vec::new();
        for (occur, part) in parts {
            match (occur, negated(part)) {
                (Some(Occur::Should), None) => alternatives.push(self.condition(part)?),
                (Some(Occur::Must), None) => required.push(self.condition(part)?),
                (Some(Occur::Must), Some(part)) => excluded.push(self.condition(part)?),
                (Some(_), _) => return Err(ONLY_EXCLUDES.to_owned()),
                (None, _) => return Err(MALFORMED.to_owned()),
            }
        }
        // A tidied query has an operator between all operands, so no clause mixes AND and OR.
        if !alternatives.is_empty() {
            return Ok(Condition::Any(alternatives));
        }
        if required.is_empty() {
            return Err(ONLY_EXCLUDES.to_owned());
        }
        Ok(Condition::All { required, excluded })
    }

    fn literal(&mut self, literal: &UserInputLiteral) -> Result<Condition, String> {
        let field = literal.field_name.as_deref().map(str::parse).transpose();
        let field = field.map_err(|_| MALFORMED)?;
        let phrase = self.phrase(&literal.phrase, field, literal.prefix);
        Ok(phrase.ok_or(MALFORMED)?)
    }

    /// Returns `None` if the text has no words.
    fn phrase(&mut self, text: &str, field: Option<u64>, is_prefix: bool) -> Option<Condition> {
        let written = self.analysis.words(text);
        let (last, leading) = written.split_last()?;
        let mut words: Vec<Word> = leading.iter().map(|word| self.word(word, false)).collect();
        words.push(self.word(last, is_prefix));
        self.phrases.push(Phrase { field, words });
        Some(Condition::Phrase(self.phrases.len() - 1))
    }

    /// A star only adds matches: `running*` finds "runs", as `running` does.
    fn word(&self, word: &str, is_prefix: bool) -> Word {
        let mut terms = self.analysis.terms_to_find(word);
        let prefix = is_prefix.then(|| self.analysis.plain(word).into_bytes());
        if let Some(prefix) = &prefix {
            terms.retain(|term| !term.starts_with(prefix));
        }
        Word { terms, prefix }
    }
}

/// The operand of a `NOT`.
fn negated(tree: &UserInputAst) -> Option<&UserInputAst> {
    if let UserInputAst::Clause(parts) = tree
        && let [(Some(Occur::MustNot), operand)] = &parts[..]
    {
        return Some(operand);
    }
    None
}
