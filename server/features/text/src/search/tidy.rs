//! Rewrites what a person has typed into the part of tantivy's grammar that is safe and unambiguous.
//!
//! `St. John's -name:bay*` becomes `"St." AND "John's" AND NOT 0:"bay"*`. This is needed because the grammar
//!
//! - takes an apostrophe for a quote, and any word before a colon for a field;
//! - reads `a AND b c AND d` as two alternatives;
//! - takes twice as long with each level of parentheses;
//! - panics at some stars that follow no word.

use crate::analysis::has_words;

const MAX_DEPTH: usize = 5;
const QUOTES: [char; 4] = ['"', '“', '”', '„'];

/// They may stand between a minus and its word, as in `-#tag`.
const SIGILS: [char; 7] = ['#', '@', '.', '_', '$', '/', '\''];

pub const MALFORMED: &str = "is incomplete; close each parenthesis, and put words on both sides of AND and OR, and after NOT and a field";

/// Replaces the name of a field with its place in `fields`. An error continues "the query ...".
pub fn tidy(query: &str, fields: &[String]) -> Result<String, String> {
    let mut tidied = Tidied::default();
    let mut rest = query.trim_start();
    while !rest.is_empty() {
        rest = tidied.take(rest, fields)?.trim_start();
    }
    if tidied.text.is_empty() {
        return Err("has no words; give at least one".to_owned());
    }
    if tidied.depth > 0 || !tidied.ends_with_operand {
        return Err(MALFORMED.to_owned());
    }
    Ok(tidied.text)
}

/// The [steps](calamus_indexing::Work) that the grammar may take for a query.
pub fn parsing_steps(query: &str) -> u64 {
    const STEPS_PER_BYTE: u64 = 8;
    let depth = query.matches('(').count().min(MAX_DEPTH);
    (query.len() as u64 * STEPS_PER_BYTE) << depth
}

#[derive(Default)]
struct Tidied {
    text: String,
    depth: usize,
    ends_with_operand: bool,
}

impl Tidied {
    /// Takes the first token of `input`, and returns the rest.
    fn take<'a>(&mut self, input: &'a str, fields: &[String]) -> Result<&'a str, String> {
        if let Some(rest) = input.strip_prefix('(') {
            self.open()?;
            return Ok(rest);
        }
        if let Some(rest) = input.strip_prefix(')') {
            self.depth = self.depth.checked_sub(1).ok_or(MALFORMED)?;
            self.text.push(')');
            return Ok(rest);
        }
        if let Some(rest) = input.strip_prefix(QUOTES) {
            let (phrase, rest) = rest
                .split_once(QUOTES)
                .ok_or("has an open quote; close it")?;
            let after_star = rest.strip_prefix('*');
            self.phrase(phrase, after_star.is_some() || phrase.ends_with('*'))?;
            return Ok(after_star.unwrap_or(rest));
        }
        if let Some((place, rest)) = strip_field(input, fields) {
            self.begin_operand(&format!("{place}:"));
            return Ok(rest);
        }
        if let Some(rest) = input.strip_prefix('+') {
            return Ok(rest);
        }
        if let Some(rest) = input.strip_prefix('-')
            && (begins_operand(rest.trim_start_matches(SIGILS))
                || strip_field(rest, fields).is_some())
        {
            self.negate()?;
            return Ok(rest);
        }

        let ends_word = |letter: char| {
            letter.is_whitespace() || "()".contains(letter) || QUOTES.contains(&letter)
        };
        let (word, rest) = input.split_at(input.find(ends_word).unwrap_or(input.len()));
        if let Some((name, _)) = word.split_once(':')
            && name.starts_with(char::is_alphabetic)
            && begins_operand(&input[name.len() + 1..])
        {
            return Err(format!(
                "names the field {name:?}, but the index has the fields {fields:?}; to search for such a text, put it in double quotes"
            ));
        }
        self.word(word)?;
        Ok(rest)
    }

    fn word(&mut self, word: &str) -> Result<(), String> {
        if word == "NOT" {
            return self.negate();
        }
        if word == "AND" || word == "OR" {
            self.text.extend([" ", word, " "]);
            self.ends_with_operand = false;
            return Ok(());
        }
        if word.contains(['^', '~', '[', ']', '{', '}', '<', '>', '|']) {
            return Err(format!(
                "has {word:?}, but there are no boosts, fuzzy words, ranges or sets; use AND, OR and NOT, or put it in double quotes"
            ));
        }
        let Some((prefix, after_star)) = word.split_once('*') else {
            return self.phrase(word, false);
        };
        if !after_star.is_empty() || !has_words(prefix) {
            return Err(format!(
                "has {word:?}; put a star only at the end of a word, as in osl*"
            ));
        }
        self.phrase(prefix, true)
    }

    /// Leaves out mere punctuation, as a document does.
    fn phrase(&mut self, text: &str, is_prefix: bool) -> Result<(), String> {
        if !has_words(text) {
            // A NOT or a field must not move on to the next word.
            if self.text.ends_with("NOT ") || self.text.ends_with(':') {
                return Err(MALFORMED.to_owned());
            }
            return Ok(());
        }
        let text = text.replace('\\', " ");
        let star = if is_prefix { "*" } else { "" };
        self.begin_operand(&format!("\"{text}\"{star}"));
        self.ends_with_operand = true;
        Ok(())
    }

    fn open(&mut self) -> Result<(), String> {
        if self.depth == MAX_DEPTH {
            return Err(format!(
                "has more than {MAX_DEPTH} levels of parentheses; simplify it"
            ));
        }
        self.depth += 1;
        self.begin_operand("(");
        Ok(())
    }

    fn negate(&mut self) -> Result<(), String> {
        if self.text.ends_with("NOT ") {
            return Err("has NOT twice in a row; remove both".to_owned());
        }
        self.begin_operand("NOT ");
        Ok(())
    }

    fn begin_operand(&mut self, start: &str) {
        if self.ends_with_operand {
            self.text.push_str(" AND ");
        }
        self.text.push_str(start);
        self.ends_with_operand = false;
    }
}

fn begins_operand(text: &str) -> bool {
    text.starts_with(|letter: char| {
        letter.is_alphanumeric() || letter == '(' || QUOTES.contains(&letter)
    })
}

/// If the input begins with a field and a colon: the place of that field, and the rest.
fn strip_field<'a>(input: &'a str, fields: &[String]) -> Option<(usize, &'a str)> {
    let named = fields.iter().enumerate().filter_map(|(place, field)| {
        let rest = input.strip_prefix(field)?.strip_prefix(':')?;
        Some((place, rest))
    });
    named.min_by_key(|(_, rest)| rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exclusion_stays_with_its_word() {
        assert_eq!(tidy("jobs -.net", &[]).unwrap(), r#""jobs" AND NOT ".net""#);
        assert_eq!(tidy("cats NOT ?! food", &[]).unwrap_err(), MALFORMED);
    }
}
