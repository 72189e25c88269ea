//! Asks the user to confirm a step that cannot be undone.

use std::io::{IsTerminal, stdin};

use rustyline::{Behavior, Config, DefaultEditor};

/// Whether a user can answer.
pub fn can_ask() -> bool {
    stdin().is_terminal()
}

/// Asks on the terminal. Only `y` and `yes` confirm.
pub fn confirms(question: &str) -> bool {
    // Unlike a plain read, the editor returns at Ctrl-C even if the process handles that signal.
    let config = Config::builder().behavior(Behavior::PreferTerm).build();
    let Ok(mut editor) = DefaultEditor::with_config(config) else {
        return false;
    };
    let prompt = format!("{question} [y/N] ");
    let answer = editor.readline(prompt.as_str()).unwrap_or_default();
    matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}
