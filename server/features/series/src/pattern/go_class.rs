//! The characters and classes of Go's regular expressions. Brackets neither nest nor have operators,
//! and only `\p` knows more than ASCII.

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind};

use super::TOO_LARGE;
use super::go::{Parsed, Parser};

const BAD_ESCAPE: &str = "an escape is invalid";
const UNKNOWN_CLASS: &str = "a class has an unknown name";
/// No character beyond Unicode's first two planes has a case.
const LAST_WITH_CASE: char = '\u{1ffff}';
const POSIX_NAMES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct",
    "space", "upper", "word", "xdigit",
];

impl Parser<'_> {
    /// Continues after a `[`. The first member may be a `]`.
    pub fn bracketed_class(&mut self) -> Parsed<ClassUnicode> {
        let is_negated = self.takes("^");
        let mut ranges = self.member()?.ranges().to_vec();
        while !self.takes("]") {
            ranges.extend(self.member()?.ranges());
        }
        let mut class = ClassUnicode::new(ranges);
        if is_negated {
            class.negate();
        }
        Ok(class)
    }

    fn member(&mut self) -> Parsed<ClassUnicode> {
        if let Some(inside) = self.rest.strip_prefix("[:")
            && inside.contains(":]")
        {
            self.rest = inside;
            let is_negated = self.takes("^");
            let name = self
                .take_until(":]")
                .filter(|name| POSIX_NAMES.contains(name));
            let name = name.ok_or(UNKNOWN_CLASS)?;
            return self.finish(library_class(&format!("[[:{name}:]]"))?, is_negated);
        }
        if let Some(class) = self.escaped_class()? {
            return Ok(class);
        }
        let first = self.code_point()?;
        let is_range = !self.rest.starts_with("-]") && self.takes("-");
        let last = if is_range { self.code_point()? } else { first };
        if last < first {
            return Err("a range of characters is backwards");
        }
        self.range(first, last)
    }

    /// Takes a class such as `\d` or `\p{Greek}`, if one follows.
    pub fn escaped_class(&mut self) -> Parsed<Option<ClassUnicode>> {
        let &[b'\\', letter, ..] = self.rest.as_bytes() else {
            return Ok(None);
        };
        if !b"dDsSwWpP".contains(&letter) {
            return Ok(None);
        }
        self.rest = &self.rest[2..];
        let mut is_negated = letter.is_ascii_uppercase();
        let class = match letter.to_ascii_lowercase() {
            b'd' => library_class("[0-9]")?,
            b's' => library_class(r"[\t\n\f\r ]")?,
            b'w' => library_class("[[:word:]]")?,
            _ if self.takes("{") => {
                is_negated ^= self.takes("^");
                unicode_class(self.take_until("}").ok_or(UNKNOWN_CLASS)?)?
            }
            _ => unicode_class(&self.take_char()?.to_string())?,
        };
        self.finish(class, is_negated).map(Some)
    }

    /// Takes a character or its escape, which may name a surrogate.
    pub fn code_point(&mut self) -> Parsed<u32> {
        if !self.takes("\\") {
            return Ok(self.take_char()?.into());
        }
        // A single digit other than 0 would refer back to a group.
        let octal_digits = self
            .rest
            .chars()
            .take(3)
            .take_while(|c| c.is_digit(8))
            .count();
        if octal_digits > 1 || self.rest.starts_with('0') {
            return self.take_code(octal_digits, 8);
        }
        let character = match self.take_char()? {
            'x' if self.takes("{") => return code_of(self.take_until("}").ok_or(BAD_ESCAPE)?, 16),
            'x' => return self.take_code(2, 16),
            'a' => '\x07',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            other if other.is_ascii() && !other.is_ascii_alphanumeric() => other,
            _ => return Err(BAD_ESCAPE),
        };
        Ok(character.into())
    }

    fn take_code(&mut self, length: usize, radix: u32) -> Parsed<u32> {
        let (digits, after) = self.rest.split_at_checked(length).ok_or(BAD_ESCAPE)?;
        self.rest = after;
        code_of(digits, radix)
    }

    /// Leaves out the surrogates, which no label contains.
    pub fn range(&mut self, first: u32, last: u32) -> Parsed<ClassUnicode> {
        let first = char::from_u32(first).unwrap_or('\u{e000}');
        let last = char::from_u32(last).unwrap_or('\u{d7ff}');
        let range = (first <= last).then(|| ClassUnicodeRange::new(first, last));
        self.finish(ClassUnicode::new(range), false)
    }

    /// Adds the other cases before it negates, so that `(?i)\P{Lu}` matches neither `A` nor `a`.
    fn finish(&mut self, mut class: ClassUnicode, is_negated: bool) -> Parsed<ClassUnicode> {
        self.spend(size_of_val(class.ranges()))?;
        if self.flags.ignores_case {
            let mut cased = ClassUnicode::new([ClassUnicodeRange::new('\0', LAST_WITH_CASE)]);
            cased.intersect(&class);
            // The library visits each character.
            self.spend(cased.iter().map(ClassUnicodeRange::len).sum())?;
            cased.case_fold_simple();
            class.union(&cased);
        }
        if is_negated {
            class.negate();
        }
        Ok(class)
    }

    fn spend(&mut self, bytes: usize) -> Parsed<()> {
        *self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(TOO_LARGE)?;
        Ok(())
    }
}

fn code_of(digits: &str, radix: u32) -> Parsed<u32> {
    match u32::from_str_radix(digits, radix) {
        Ok(code) if code <= char::MAX.into() && !digits.starts_with('+') => Ok(code),
        _ => Err(BAD_ESCAPE),
    }
}

/// A general category or a script.
fn unicode_class(name: &str) -> Parsed<ClassUnicode> {
    let name = name.replace(['_', '-', ' '], "").to_ascii_lowercase();
    if name.contains(|c: char| !c.is_ascii_alphabetic()) {
        return Err(UNKNOWN_CLASS);
    }
    if name == "cs" || name == "surrogate" {
        return Ok(ClassUnicode::empty());
    }
    library_class(&format!(r"\p{{gc={name}}}"))
        .or_else(|_| library_class(&format!(r"\p{{sc={name}}}")))
}

/// A class in the library's own syntax, which is the only way to its tables.
fn library_class(text: &str) -> Parsed<ClassUnicode> {
    let parsed = regex_syntax::parse(text).map_err(|_| UNKNOWN_CLASS)?;
    match parsed.into_kind() {
        HirKind::Class(Class::Unicode(class)) => Ok(class),
        HirKind::Literal(only) => {
            let only = String::from_utf8_lossy(&only.0);
            Ok(ClassUnicode::new(
                only.chars().map(|c| ClassUnicodeRange::new(c, c)),
            ))
        }
        _ => Err(UNKNOWN_CLASS),
    }
}
