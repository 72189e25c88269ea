//! Parses a query into phrases, and a condition on them.

use calamus_proto::v1::TextIndexDefinition;
use tantivy_query_grammar::{Occur, UserInputAst, UserInputLeaf, UserInputLiteral, parse_query};

use super::tidy::{MALFORMED, tidy};
use crate::analysis::{Language, plain, words};

const MAX_WORDS: usize = 64;
const ONLY_EXCLUDES: &str =
    "has a part that only excludes; say what to find too, as in `york NOT new`";

#[derive(Debug, PartialEq, Eq)]
pub struct Query {
    pub phrases: Vec<Phrase>,
    pub condition: Condition,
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
    /// The error says what is wrong, and what to do.
    pub fn parse(definition: &TextIndexDefinition, text: &str) -> Result<Query, String> {
        let mut parser = Parser {
            language: Language::named(&definition.language)?,
            phrases: Vec::new(),
            words: 0,
        };
        let condition = parser
            .parse(text, &definition.fields)
            .map_err(|why| format!("the `query` {why}"))?;
        Ok(Query {
            phrases: parser.phrases,
            condition,
        })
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
    language: Language,
    phrases: Vec<Phrase>,
    words: usize,
}

impl Parser {
    fn parse(&mut self, text: &str, fields: &[String]) -> Result<Condition, String> {
        let tree = parse_query(&tidy(text, fields)?).map_err(|_| MALFORMED)?;
        self.condition(&tree)
    }

    fn condition(&mut self, tree: &UserInputAst) -> Result<Condition, String> {
        if let UserInputAst::Leaf(leaf) = tree
            && let UserInputLeaf::Literal(literal) = &**leaf
        {
            return self.phrase(literal);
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

    fn phrase(&mut self, literal: &UserInputLiteral) -> Result<Condition, String> {
        let written: Vec<&str> = words(&literal.phrase).collect();
        self.words += written.len();
        if self.words > MAX_WORDS {
            return Err(format!("has more than {MAX_WORDS} words; shorten it"));
        }
        let (last, leading) = written.split_last().ok_or(MALFORMED)?;
        let mut words: Vec<Word> = leading.iter().map(|word| self.word(word, false)).collect();
        words.push(self.word(last, literal.prefix));

        let field = literal.field_name.as_deref().map(str::parse).transpose();
        let field = field.map_err(|_| MALFORMED)?;
        self.phrases.push(Phrase { field, words });
        Ok(Condition::Phrase(self.phrases.len() - 1))
    }

    /// A star only adds matches: `running*` finds "runs", as `running` does.
    fn word(&self, word: &str, is_prefix: bool) -> Word {
        let mut terms = self.language.terms_to_find(word);
        let prefix = is_prefix.then(|| plain(word).into_bytes());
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
