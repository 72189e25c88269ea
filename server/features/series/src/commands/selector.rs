//! Selectors and series as text, in the notation of Prometheus: `temp{city="Oslo",room=~"a.*"}`.
//!
//! On a command line, the braces and the quotes of a simple value may be left out: `city=Oslo`.

use std::collections::BTreeMap;

use calamus_client::{Selection, Series};
use calamus_commands::bytes::shorten;

pub type Labels = BTreeMap<String, String>;

/// `=~` comes before `=`, which is its prefix.
const OPERATORS: [&str; 4] = ["=~", "!~", "!=", "="];
const QUOTES: [char; 3] = ['"', '\'', '`'];
/// These end a name or a value that has no quotes. The last four are a word processor's quotes.
const PUNCTUATION: &str = "{},=!~\"'`\u{201c}\u{201d}\u{2018}\u{2019}";
/// A name without quotes must not look like an expression of PromQL.
const OF_EXPRESSIONS: [char; 6] = ['(', ')', '[', ']', '<', '>'];

struct Matcher {
    label: String,
    operator: &'static str,
    value: String,
}

/// Parses a selector. `{}` selects all series.
pub fn parse(text: &str) -> Result<Selection, String> {
    let mut selection = Selection::all();
    for Matcher {
        label,
        operator,
        value,
    } in matchers(text)?
    {
        selection = match operator {
            "=~" => selection.matches(label, value),
            "!~" => selection.not_matches(label, value),
            "!=" => selection.not_equal(label, value),
            _ => selection.equal(label, value),
        };
    }
    Ok(selection)
}

/// The selector of a delete.
#[derive(Clone)]
pub struct Selector {
    pub selection: Selection,
    /// The labels whose condition may hold for a series that lacks them.
    pub optional_labels: Vec<String>,
}

impl Selector {
    pub fn parse(text: &str) -> Result<Selector, String> {
        let mut optional = matchers(text)?;
        optional.retain(|matcher| matcher.operator != "=" || matcher.value.is_empty());
        Ok(Selector {
            selection: parse(text)?,
            optional_labels: optional.into_iter().map(|matcher| matcher.label).collect(),
        })
    }
}

/// Parses the labels of one series.
pub fn parse_labels(text: &str) -> Result<Labels, String> {
    let mut labels = Labels::new();
    for Matcher {
        label,
        operator,
        value,
    } in matchers(text)?
    {
        if operator != "=" {
            return Err(format!(
                "the label {label:?} has `{operator}`, but one series needs `=`"
            ));
        }
        if labels.contains_key(&label) {
            return Err(format!("the label {label:?} appears twice"));
        }
        labels.insert(label, value);
    }
    Ok(labels)
}

/// Writes labels as [`parse_labels`] reads them. The text has no control characters, and never
/// begins as a formula does.
pub fn format(labels: &Labels) -> String {
    let mut name = "";
    let mut pairs = Vec::new();
    for (label, value) in labels {
        if label == Series::NAME_LABEL && is_identifier(value) {
            name = value;
        } else if is_identifier(label) {
            pairs.push(format!("{label}={}", quote(value)));
        } else {
            pairs.push(format!("{}={}", quote(label), quote(value)));
        }
    }
    if pairs.is_empty() && !name.is_empty() {
        return name.to_owned();
    }
    format!("{name}{{{}}}", pairs.join(","))
}

fn is_identifier(text: &str) -> bool {
    let begins_well = text.starts_with(|c: char| c.is_alphabetic() || c == '_');
    begins_well
        && text
            .chars()
            .all(|c| c.is_alphanumeric() || matches!(c, '_' | ':'))
}

fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        let changes_layout = matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted += "\\n",
            _ if c.is_control() || changes_layout => quoted += &format!("\\u{:04x}", u32::from(c)),
            _ => quoted.push(c),
        }
    }
    quoted + "\""
}

fn matchers(text: &str) -> Result<Vec<Matcher>, String> {
    let mut parser = Parser { rest: text };
    let mut matchers = Vec::new();
    if !text.trim_start().starts_with('{') {
        matchers.push(parser.matcher()?);
        while parser.takes(",") {
            matchers.push(parser.matcher()?);
        }
    }
    if parser.takes("{") {
        while !parser.takes("}") {
            matchers.push(parser.matcher()?);
            if !parser.takes(",") && !parser.rest.starts_with('}') {
                return Err(parser.expected("`,` or `}`"));
            }
        }
    }
    if !parser.rest.trim().is_empty() {
        return Err(parser.expected("the end"));
    }
    Ok(matchers)
}

struct Parser<'a> {
    rest: &'a str,
}

impl Parser<'_> {
    /// Skips spaces, and then `token` if it follows.
    fn takes(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        let after = self.rest.strip_prefix(token);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    fn expected(&self, what: &str) -> String {
        let place = match self.rest {
            "" => "the end".to_owned(),
            rest => format!("{:?}", shorten(rest)),
        };
        format!("expected {what} at {place}; the notation is temp{{city=\"Oslo\"}}")
    }

    /// A name without an operator is the name of the series.
    fn matcher(&mut self) -> Result<Matcher, String> {
        let name = self.word("a name", &OF_EXPRESSIONS)?;
        let Some(operator) = OPERATORS.into_iter().find(|operator| self.takes(operator)) else {
            return Ok(Matcher {
                label: Series::NAME_LABEL.to_owned(),
                operator: "=",
                value: name,
            });
        };
        Ok(Matcher {
            label: name,
            operator,
            value: self.word("a value", &[])?,
        })
    }

    fn word(&mut self, what: &str, further_ends: &[char]) -> Result<String, String> {
        self.rest = self.rest.trim_start();
        if let Some(quote) = QUOTES
            .into_iter()
            .find(|quote| self.rest.starts_with(*quote))
        {
            return self
                .quoted(quote)
                .ok_or_else(|| self.expected("valid escapes and a closing quote"));
        }
        let ends =
            |c: char| c.is_whitespace() || PUNCTUATION.contains(c) || further_ends.contains(&c);
        let length = self.rest.find(ends).unwrap_or(self.rest.len());
        if length == 0 {
            return Err(self.expected(what));
        }
        let (word, rest) = self.rest.split_at(length);
        self.rest = rest;
        Ok(word.to_owned())
    }

    /// An unknown escape keeps its backslash, so that `"\d"` works in a regular expression.
    fn quoted(&mut self, quote: char) -> Option<String> {
        let mut chars = self.rest[1..].chars();
        let mut text = String::new();
        loop {
            let c = chars.next()?;
            if c == quote {
                self.rest = chars.as_str();
                return Some(text);
            }
            if c != '\\' || quote == '`' {
                text.push(c);
                continue;
            }
            match chars.next()? {
                'n' => text.push('\n'),
                'r' => text.push('\r'),
                't' => text.push('\t'),
                'u' => {
                    let digits: String = chars.by_ref().take(4).collect();
                    text.push(char::from_u32(u32::from_str_radix(&digits, 16).ok()?)?);
                }
                escaped @ ('\\' | '"' | '\'') => text.push(escaped),
                other => text.extend(['\\', other]),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use calamus_commands::spreadsheet::needs_guard;

    use super::*;

    #[test]
    fn all_spellings_give_the_same_selection() {
        let expected = Selection::named("temp")
            .not_equal("city", "Oslo")
            .matches("room", r"\d+");
        for text in [
            r#"temp{city!="Oslo",room=~"\\d+"}"#,
            r#" temp { city != 'Oslo' , room =~ "\d+" , } "#,
            r#"{"temp","city"!="Oslo",room=~`\d+`}"#,
            r"__name__=temp, city!=Oslo, room=~\d+",
            r"temp,city!=Oslo,room=~\d+",
        ] {
            assert_eq!(parse(text).as_ref(), Ok(&expected), "{text}");
        }
        assert_eq!(parse("{}"), Ok(Selection::all()));
    }

    #[test]
    fn a_malformed_selector_is_refused() {
        let unfinished = [
            "",
            " ",
            "a{",
            "a{b=}",
            "b=",
            "a{b=\"c}",
            "a,",
            "{b=\"\\u12\"}",
        ];
        let others = [
            "a b",
            "{b==c}",
            "{,}",
            "rate(a[5m])",
            "a{}x",
            "b=\u{201c}c\u{201d}",
        ];
        for text in unfinished.into_iter().chain(others) {
            assert!(parse(text).is_err(), "{text}");
        }
        assert!(parse_labels("a{b=~c}").is_err());
        assert!(parse_labels("a{b=c,b=d}").is_err());
    }

    #[test]
    fn any_labels_come_back_from_a_text_that_is_safe_to_show() {
        let texts = [
            "__name__",
            "Tromsø",
            "=1+1",
            "@a",
            "a b",
            "\\d\\",
            "\"},'`",
            "\r\n\t\x1b\u{9b}",
        ];
        for name in texts {
            for value in texts {
                let labels = Series::new([(name, value)]).labels;
                let text = format(&labels);
                assert!(!needs_guard(text.as_bytes()) && !text.contains(char::is_control));
                assert_eq!(parse_labels(&text), Ok(labels), "{text}");
            }
        }
    }
}
