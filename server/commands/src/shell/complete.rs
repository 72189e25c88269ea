//! Completes commands, flags and the names of trees.

use std::time::Duration;

use clap::{Arg, Command};
use rustyline::completion::{Completer, Pair};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};

use super::line::split;
use super::{EXIT_WORDS, NOT_IN_A_SHELL};
use crate::kept::Connection;

/// The keyboard is dead while Tab waits for the cluster.
const TREES_TIMEOUT: Duration = Duration::from_millis(1500);

pub(super) struct Completion {
    pub parser: Command,
    pub connection: &'static Connection,
}

impl Helper for Completion {}
impl Highlighter for Completion {}
impl Validator for Completion {}
impl Hinter for Completion {
    type Hint = String;
}

impl Completer for Completion {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        cursor: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let line = &line[..cursor];
        let start = start_of_last_word(line);
        let earlier = split(&line[..start]).unwrap_or_default();
        let begun = unquote(&line[start..]);

        let mut words = self.choices(&earlier, &begun);
        words.retain(|word| word.starts_with(&begun));
        words.sort();
        let pairs = words.iter().map(|word| Pair {
            display: quote(word),
            replacement: quote(word) + " ",
        });
        Ok((start, pairs.collect()))
    }
}

impl Completion {
    fn choices(&self, earlier: &[String], begun: &str) -> Vec<String> {
        let next = NextWord::after(&self.parser, earlier);
        if let Some(flag) = next.open_flag {
            return self.values(flag, &next);
        }
        if begun.starts_with('-') && !next.flags_ended {
            let flags = next.command.get_arguments();
            let visible = flags.filter(|flag| !flag.is_hide_set());
            let names = visible.filter_map(Arg::get_long);
            return names.map(|name| format!("--{name}")).collect();
        }
        if let Some(argument) = next.command.get_positionals().nth(next.positionals) {
            return self.values(argument, &next);
        }

        let commands = next.command.get_subcommands();
        let visible = commands.filter(|command| !command.is_hide_set());
        let mut names: Vec<_> = visible.map(Command::get_name).collect();
        if earlier.is_empty() {
            names.retain(|name| !NOT_IN_A_SHELL.contains(name));
            names.extend(EXIT_WORDS);
        }
        names.into_iter().map(str::to_owned).collect()
    }

    fn values(&self, argument: &Arg, next: &NextWord<'_>) -> Vec<String> {
        if argument.get_id() != "tree" {
            let values = argument.get_possible_values();
            return values.iter().map(|one| one.get_name().to_owned()).collect();
        }
        // Other users choose these names. None may steer the terminal, or act as a flag.
        let mut names = self.trees();
        names.retain(|name| !name.contains(char::is_control));
        names.retain(|name| next.flags_ended || !name.starts_with('-'));
        names
    }

    fn trees(&self) -> Vec<String> {
        let client = self.connection.client();
        let listing = async { tokio::time::timeout(TREES_TIMEOUT, client.list_trees()).await };
        match self.connection.runtime.block_on(listing) {
            Ok(Ok(trees)) => trees.into_iter().map(|tree| tree.name).collect(),
            _ => Vec::new(),
        }
    }
}

/// Where the next word is in the grammar of the commands.
struct NextWord<'a> {
    command: &'a Command,
    /// The number of the command's positional arguments so far.
    positionals: usize,
    /// The flag whose value comes next.
    open_flag: Option<&'a Arg>,
    /// Whether the line has a `--`.
    flags_ended: bool,
}

impl<'a> NextWord<'a> {
    fn after(program: &'a Command, words: &[String]) -> NextWord<'a> {
        let mut next = NextWord {
            command: program,
            positionals: 0,
            open_flag: None,
            flags_ended: false,
        };
        for word in words {
            next.pass(word);
        }
        next
    }

    fn pass(&mut self, word: &str) {
        if self.open_flag.is_some() {
            self.open_flag = None;
        } else if self.flags_ended {
            self.positionals += 1;
        } else if word == "--" {
            self.flags_ended = true;
        } else if let Some(name) = word.strip_prefix("--") {
            let mut flags = self.command.get_arguments();
            let flag = flags.find(|flag| flag.get_long() == Some(name));
            self.open_flag = flag.filter(|flag| flag.get_action().takes_values());
        } else if let Some(inner) = self.command.find_subcommand(word) {
            self.command = inner;
        } else {
            self.positionals += 1;
        }
    }
}

/// The offset after the last blank that is neither quoted nor escaped.
fn start_of_last_word(line: &str) -> usize {
    let mut blanks = line.rmatch_indices([' ', '\t']);
    let separator = blanks.find(|(at, _)| shlex::split(&line[..*at]).is_some());
    separator.map_or(0, |(at, _)| at + 1)
}

/// The text of a word that may end inside quotes or an escape.
fn unquote(begun: &str) -> String {
    let without_escape = begun.strip_suffix('\\').unwrap_or(begun);
    let repairs = [
        begun,
        without_escape,
        &format!("{begun}'"),
        &format!("{without_escape}\""),
    ];
    match repairs.into_iter().find_map(shlex::split).as_deref() {
        Some([word]) => word.clone(),
        _ => begun.to_owned(),
    }
}

/// Uses backslashes and not quotes, so that words with a common beginning keep it.
fn quote(word: &str) -> String {
    let mut quoted = String::new();
    for character in word.chars() {
        if matches!(character, ' ' | '\'' | '"' | '\\' | '#') {
            quoted.push('\\');
        }
        quoted.push(character);
    }
    quoted
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;

    use super::*;

    #[test]
    fn the_last_word_may_be_unfinished() {
        for (line, word) in [
            ("", ""),
            ("get ", ""),
            ("get #a", "#a"),
            ("get 'a b", "a b"),
            ("get \"it's é", "it's é"),
            ("get a\\ b", "a b"),
            ("get a\\", "a"),
            ("get 'a b' c", "c"),
        ] {
            assert_eq!(unquote(&line[start_of_last_word(line)..]), word, "{line}");
        }
    }

    #[test]
    fn a_quoted_name_is_one_word() {
        for character in (' '..='~').chain(['é', '\u{a0}']) {
            let name = format!("{character}a{character}");
            assert_eq!(shlex::split(&quote(&name)), Some(vec![name]));
        }
    }

    /// A completed last word is the word that the shell then reads.
    #[test]
    fn fuzz_shell_line() {
        let samples = ["calamus get t 'a b' --hex \"it's é", "put t a\\ b\tc # d"];
        Fuzz::new(samples)
            .words(["\\", "\""])
            .max_bytes(512)
            .run_on_text(|line| {
                let start = start_of_last_word(line);
                let begun = unquote(&line[start..]);
                if !begun.is_empty() && !begun.contains(char::is_control) {
                    assert_eq!(shlex::split(&quote(&begun)), Some(vec![begun]));
                }
                split(&line[..start]).map(drop)
            });
    }
}
