//! Parses Go's regular expressions, <https://pkg.go.dev/regexp/syntax>. `go_class` has the single
//! characters and their sets.
//!
//! Only whether a whole value matches is of interest, so captures and greed are dropped.

use regex_syntax::hir::{Class, Dot, Hir, Look, Repetition};

use crate::limits::MAX_REGEX_NESTING;

/// Go's limit for a count, and for the product of nested counts.
const MAX_COPIES: u32 = 1_000;
const TOO_DEEP: &str = "it is nested too deeply";
const BAD_FLAGS: &str = "a group has invalid flags";

pub type Parsed<T> = Result<T, &'static str>;

/// Takes the memory and the work of its classes from `bytes_left`.
pub fn parse(text: &str, dot_matches_all: bool, bytes_left: &mut usize) -> Parsed<Hir> {
    let flags = Flags {
        dot_matches_all,
        ignores_case: false,
        has_lines: false,
    };
    let mut parser = Parser {
        rest: text,
        flags,
        bytes_left,
    };
    let whole = parser.alternatives(0)?;
    if !parser.rest.is_empty() {
        return Err("a `)` closes no group");
    }
    Ok(whole.hir)
}

#[derive(Clone, Copy)]
pub struct Flags {
    pub ignores_case: bool,
    has_lines: bool,
    dot_matches_all: bool,
}

pub struct Parser<'a> {
    pub rest: &'a str,
    pub flags: Flags,
    pub bytes_left: &'a mut usize,
}

/// A part of an expression.
struct Part {
    hir: Hir,
    /// The most repetitions around any of its characters, and the largest product of their counts.
    repetitions: u32,
    copies: u32,
}

/// How often a part repeats.
struct Count {
    min: u32,
    max: Option<u32>,
}

impl Part {
    fn single(hir: Hir) -> Part {
        Part {
            hir,
            repetitions: 0,
            copies: 1,
        }
    }

    fn joined(parts: Vec<Part>, join: fn(Vec<Hir>) -> Hir) -> Part {
        Part {
            repetitions: parts.iter().map(|part| part.repetitions).max().unwrap_or(0),
            copies: parts.iter().map(|part| part.copies).max().unwrap_or(1),
            hir: join(parts.into_iter().map(|part| part.hir).collect()),
        }
    }

    fn repeated(self, Count { min, max }: Count) -> Parsed<Part> {
        let most = max.unwrap_or(min.max(1));
        let copies = self.copies.saturating_mul(most).max(1);
        if min > most || copies > MAX_COPIES {
            return Err("a count of repetitions is backwards, or above 1000");
        }
        if self.repetitions == MAX_REGEX_NESTING {
            return Err(TOO_DEEP);
        }
        let sub = Box::new(self.hir);
        let hir = Hir::repetition(Repetition {
            min,
            max,
            greedy: true,
            sub,
        });
        Ok(Part {
            hir,
            repetitions: self.repetitions + 1,
            copies,
        })
    }
}

impl<'a> Parser<'a> {
    /// Skips `token` if it follows.
    pub fn takes(&mut self, token: &str) -> bool {
        let after = self.rest.strip_prefix(token);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    pub fn take_char(&mut self) -> Parsed<char> {
        let mut chars = self.rest.chars();
        let first = chars
            .next()
            .ok_or("it ends within a class, a group or an escape")?;
        self.rest = chars.as_str();
        Ok(first)
    }

    /// Takes the text before `end`, and skips `end`.
    pub fn take_until(&mut self, end: &str) -> Option<&'a str> {
        let (before, after) = self.rest.split_once(end)?;
        self.rest = after;
        Some(before)
    }

    /// `depth` is the number of open groups.
    fn alternatives(&mut self, depth: u32) -> Parsed<Part> {
        if depth > MAX_REGEX_NESTING {
            return Err(TOO_DEEP);
        }
        let mut branches = vec![self.sequence(depth)?];
        while self.takes("|") {
            branches.push(self.sequence(depth)?);
        }
        Ok(Part::joined(branches, Hir::alternation))
    }

    fn sequence(&mut self, depth: u32) -> Parsed<Part> {
        let mut parts: Vec<Part> = Vec::new();
        while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
            if let Some(count) = self.count() {
                self.takes("?");
                if self.count().is_some() {
                    return Err("a repetition follows another");
                }
                let last = parts.pop().ok_or("a repetition has nothing to repeat")?;
                parts.push(last.repeated(count)?);
            } else if self.takes("(") {
                parts.extend(self.group(depth)?);
            } else if self.takes(r"\Q") {
                let quoted = self
                    .take_until(r"\E")
                    .unwrap_or_else(|| std::mem::take(&mut self.rest));
                for character in quoted.chars() {
                    parts.push(Part::single(self.literal(character.into())?));
                }
            } else {
                parts.push(Part::single(self.atom()?));
            }
        }
        Ok(Part::joined(parts, Hir::concat))
    }

    /// Takes an operator of repetition, if one follows. Any other brace is a plain character.
    fn count(&mut self) -> Option<Count> {
        for (operator, min, max) in [("*", 0, None), ("+", 1, None), ("?", 0, Some(1))] {
            if self.takes(operator) {
                return Some(Count { min, max });
            }
        }
        let inside = self.rest.strip_prefix('{')?;
        let (numbers, after) =
            inside.split_at(inside.find(|c: char| !c.is_ascii_digit() && c != ',')?);
        let (min, max) = numbers.split_once(',').unwrap_or((numbers, numbers));
        let min = plain_number(min)?;
        let max = if max.is_empty() {
            None
        } else {
            Some(plain_number(max)?)
        };
        self.rest = after.strip_prefix('}')?;
        Some(Count { min, max })
    }

    /// Continues after a `(`. Returns `None` if it only sets flags for the rest of the outer group.
    fn group(&mut self, depth: u32) -> Parsed<Option<Part>> {
        let outer_flags = self.flags;
        if self.takes("?P<") || self.takes("?<") {
            let name = self.take_until(">").unwrap_or_default();
            if name.is_empty() || name.contains(|c: char| !c.is_ascii_alphanumeric() && c != '_') {
                return Err("a group has an invalid name");
            }
        } else if self.takes("?") {
            self.set_flags(true);
            if self.takes("-") && !self.set_flags(false) {
                return Err(BAD_FLAGS);
            }
            match self.take_char()? {
                ')' => return Ok(None),
                ':' => {}
                _ => return Err(BAD_FLAGS),
            }
        }
        let inner = self.alternatives(depth + 1)?;
        if !self.takes(")") {
            return Err("a group is not closed");
        }
        self.flags = outer_flags;
        Ok(Some(inner))
    }

    /// Takes the letters of flags, and returns whether there were any.
    fn set_flags(&mut self, is_on: bool) -> bool {
        let before = self.rest.len();
        loop {
            if self.takes("i") {
                self.flags.ignores_case = is_on;
            } else if self.takes("m") {
                self.flags.has_lines = is_on;
            } else if self.takes("s") {
                self.flags.dot_matches_all = is_on;
            } else if !self.takes("U") {
                return self.rest.len() < before;
            }
        }
    }

    /// An assertion, or what matches one character.
    fn atom(&mut self) -> Parsed<Hir> {
        let Flags {
            has_lines,
            dot_matches_all,
            ..
        } = self.flags;
        for (token, look) in [
            (
                "^",
                if has_lines {
                    Look::StartLF
                } else {
                    Look::Start
                },
            ),
            ("$", if has_lines { Look::EndLF } else { Look::End }),
            (r"\A", Look::Start),
            (r"\z", Look::End),
            (r"\b", Look::WordAscii),
            (r"\B", Look::WordAsciiNegate),
        ] {
            if self.takes(token) {
                return Ok(Hir::look(look));
            }
        }
        if self.takes(".") {
            let dot = if dot_matches_all {
                Dot::AnyChar
            } else {
                Dot::AnyCharExceptLF
            };
            return Ok(Hir::dot(dot));
        }
        if self.takes("[") {
            return Ok(Hir::class(Class::Unicode(self.bracketed_class()?)));
        }
        if let Some(class) = self.escaped_class()? {
            return Ok(Hir::class(Class::Unicode(class)));
        }
        let code = self.code_point()?;
        self.literal(code)
    }

    fn literal(&mut self, code: u32) -> Parsed<Hir> {
        Ok(Hir::class(Class::Unicode(self.range(code, code)?)))
    }
}

/// Digits without a leading zero.
fn plain_number(text: &str) -> Option<u32> {
    let is_padded = text.len() > 1 && text.starts_with('0');
    if text.is_empty() || text.contains(',') || is_padded {
        return None;
    }
    Some(text.parse().unwrap_or(u32::MAX))
}
