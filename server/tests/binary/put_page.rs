//! The functions that `docs/internals/put.md` names exist, in the files and types that it says.
//!
//! The page cites a function as its name and then its file in parentheses, both in backticks. A
//! method has its type before its name. Each numbered step begins with a citation.

use std::fs;
use std::path::Path;

const PAGE: &str = "docs/internals/put.md";

/// With fewer steps than this, the page has probably changed its format.
const MIN_STEPS: usize = 35;

/// What is between the name and the file of a citation.
const SEPARATOR: &str = "` (`";

struct Citation<'a> {
    /// `function` or `Type::function`.
    name: &'a str,
    /// The path from the top of the repository.
    file: &'a str,
}

fn project() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// The paragraphs and list items of a page, each on one line and without the marks of a quote.
fn paragraphs(page: &str) -> Vec<String> {
    let mut paragraphs = Vec::new();
    let mut current = String::new();
    for line in page.lines() {
        if line.is_empty() || step(line).is_some() {
            paragraphs.push(std::mem::take(&mut current));
        }
        let text = line.trim_start_matches(['>', ' ']);
        if !current.is_empty() {
            current.push(' ');
        }
        current.push_str(text);
    }
    paragraphs.push(current);
    paragraphs
}

/// The number and the text of a numbered step.
fn step(line: &str) -> Option<(usize, &str)> {
    let (digits, text) = line.split_once(". ")?;
    let number = digits.parse().ok()?;
    Some((number, text))
}

fn citations(text: &str) -> Vec<Citation<'_>> {
    let mut citations = Vec::new();
    for (at, _) in text.match_indices(SEPARATOR) {
        let before = &text[..at];
        let after = &text[at + SEPARATOR.len()..];
        let name = before.rsplit('`').next().unwrap();
        let file = after.split('`').next().unwrap();
        citations.push(Citation { name, file });
    }
    citations
}

fn begins_with_citation(text: &str) -> bool {
    let Some((before, _)) = text.split_once(SEPARATOR) else {
        return false;
    };
    before.rfind('`') == Some(0)
}

/// The identifiers and keywords of some code.
fn words(code: &str) -> Vec<&str> {
    let is_between = |character: char| !character.is_alphanumeric() && character != '_';
    let parts = code.split(is_between);
    parts.filter(|part| !part.is_empty()).collect()
}

/// Whether a line begins the definition of `function`.
fn begins_function(line: &str, function: &str) -> bool {
    let code = line.split("//").next().unwrap();
    words(code).windows(2).any(|pair| pair == ["fn", function])
}

/// Whether the first line of an `impl` block is for the type `owner`.
fn is_impl_for(line: &str, owner: &str) -> bool {
    let implementer = line.rsplit(" for ").next().unwrap();
    words(implementer).contains(&owner)
}

/// Whether `source` defines `name`. It relies on rustfmt, which indents all but top-level items.
fn defines(source: &str, name: &str) -> bool {
    let Some((owner, method)) = name.split_once("::") else {
        let mut top_level = source.lines().filter(|line| !line.starts_with(' '));
        return top_level.any(|line| begins_function(line, name));
    };
    let mut is_in_impl = false;
    for line in source.lines() {
        if line.starts_with("impl") {
            is_in_impl = is_impl_for(line, owner);
        }
        if is_in_impl && begins_function(line, method) {
            return true;
        }
        if !line.starts_with(' ') && line.ends_with('}') {
            is_in_impl = false;
        }
    }
    false
}

fn exists(citation: &Citation<'_>) -> bool {
    let path = project().join(citation.file);
    fs::read_to_string(path).is_ok_and(|source| defines(&source, citation.name))
}

/// The number of steps on a page, and all that is wrong with it.
fn check(page: &str) -> (usize, Vec<String>) {
    let mut steps = 0;
    let mut mistakes = Vec::new();
    for paragraph in paragraphs(page) {
        if let Some((number, text)) = step(&paragraph) {
            steps += 1;
            if number != steps {
                mistakes.push(format!("step {steps} has the number {number}"));
            }
            if !begins_with_citation(text) {
                mistakes.push(format!("step {number} names no function"));
            }
        }
        for citation in citations(&paragraph) {
            if !exists(&citation) {
                let Citation { name, file } = citation;
                mistakes.push(format!("{name} is not in {file}"));
            }
        }
    }
    (steps, mistakes)
}

#[test]
fn every_function_on_the_path_of_a_put_exists() {
    let page = fs::read_to_string(project().join(PAGE)).unwrap();
    let (steps, mistakes) = check(&page);
    assert!(mistakes.is_empty(), "{PAGE}: {mistakes:#?}");
    assert!(steps >= MIN_STEPS, "only {steps} steps were found");
}

#[test]
fn a_wrong_function_type_or_file_is_noticed() {
    let merger = "replication/src/leader/merger/mod.rs";
    let count_mistakes = |name: &str, file: &str| {
        let page = format!("1. `{name}`\n   (`{file}`) runs.");
        let (_, mistakes) = check(&page);
        mistakes.len()
    };
    assert_eq!(count_mistakes("Inbox::push", merger), 0);
    assert_eq!(count_mistakes("Inbox::pus", merger), 1);
    assert_eq!(count_mistakes("Outbox::push", merger), 1);
    // The file has this type and this function, but they do not belong together.
    assert_eq!(count_mistakes("Merger::push", merger), 1);
    assert_eq!(count_mistakes("push", merger), 1);
    assert_eq!(count_mistakes("Inbox::push", "engine/src/lib.rs"), 1);
    assert_eq!(count_mistakes("Inbox::push", "no/such/file.rs"), 1);
}

#[test]
fn a_step_without_a_function_or_out_of_order_is_noticed() {
    let (steps, mistakes) = check("2. The merger runs.");
    let expected = ["step 1 has the number 2", "step 2 names no function"];
    assert_eq!(steps, 1);
    assert_eq!(mistakes, expected);
}
