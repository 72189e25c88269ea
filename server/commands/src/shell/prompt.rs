//! Reads lines from a terminal, and keeps their history.

use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use calamus_host::process::output;
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{Behavior, CompletionType, Config};

use super::complete::Completion;
use super::line::{Interpreter, is_exit};
use crate::credentials::{chosen_database, warn};
use crate::ctrl_c;
use crate::kept::Connection;

const GREETING: &str = "Connected. `help` lists the commands, Tab completes, and Ctrl-D ends.";
const PROMPT: &str = "calamus> ";
const HISTORY_LINES: usize = 1000;

type Editor = rustyline::Editor<Completion, FileHistory>;

pub(super) fn run(
    mut interpreter: Interpreter,
    connection: &'static Connection,
    saves_history: bool,
) -> Outcome {
    let mut editor = new_editor().map_err(unusable)?;
    let parser = interpreter.parser.clone();
    editor.set_helper(Some(Completion { parser, connection }));
    let mut history = HistoryFile(history_path().filter(|_| saves_history));
    history.access(|path| load(&mut editor, path));
    output::complain(GREETING);

    loop {
        let text = match editor.readline(prompt().as_str()) {
            Ok(text) => text,
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => return Ok(Exit::Done),
            Err(ReadlineError::Io(error)) if error.kind() == ErrorKind::InvalidData => {
                warn("the line is not UTF-8, and was not run; write other bytes with --hex");
                continue;
            }
            Err(error) => return Err(unusable(error)),
        };
        // Pasted text may have several lines.
        let mut lines = text.lines();
        for line in lines.by_ref() {
            if is_exit(line) {
                return Ok(Exit::Done);
            }
            ctrl_c::forget();
            // Any other line could be a password that was typed at the wrong moment.
            if interpreter.begins_with_command(line) {
                editor.add_history_entry(line).map_err(unusable)?;
                history.access(|path| editor.append_history(path));
            }
            if interpreter.run(line) != Exit::Done {
                break;
            }
        }
        if lines.next().is_some() {
            warn("the remaining lines were not run");
        }
    }
}

fn prompt() -> String {
    match chosen_database() {
        Some(name) => format!("calamus/{name}> "),
        None => PROMPT.to_owned(),
    }
}

fn new_editor() -> rustyline::Result<Editor> {
    let config = Config::builder()
        .max_history_size(HISTORY_LINES)?
        .history_ignore_space(true)
        .completion_type(CompletionType::List)
        // The prompt stays out of a redirected stdout.
        .behavior(Behavior::PreferTerm)
        .build();
    Editor::with_config(config)
}

fn unusable(error: ReadlineError) -> Failure {
    let next = "pipe the commands into `calamus shell` instead";
    Failure::new("cannot use the terminal", error, next)
}

/// The path of the history, as long as it works.
struct HistoryFile(Option<PathBuf>);

impl HistoryFile {
    fn access(&mut self, action: impl FnOnce(&Path) -> rustyline::Result<()>) {
        if let Some(path) = &self.0
            && let Err(error) = action(path)
        {
            let path = path.display();
            warn(&format!("the history is not saved in {path}: {error}"));
            self.0 = None;
        }
    }
}

fn history_path() -> Option<PathBuf> {
    let state = match std::env::var_os("XDG_STATE_HOME") {
        Some(folder) if !folder.is_empty() => PathBuf::from(folder),
        _ => std::env::home_dir()?.join(".local/state"),
    };
    let path = state.join("calamus/history");
    // The editor changes the file's mode, which must not happen through a link to /dev/null.
    let is_special = path.exists() && !path.is_file();
    (!is_special).then_some(path)
}

fn load(editor: &mut Editor, path: &Path) -> rustyline::Result<()> {
    if path.exists() {
        return editor.load_history(path);
    }
    let folder = path.parent().expect("the file is in a folder");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(folder)?;
    Ok(())
}
