//! Runs the lines of a pipe or a file, each as soon as it arrives.

use std::io;

use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use calamus_host::process::output;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, BufReader};

use super::line::{Interpreter, is_exit, is_use};
use crate::ctrl_c;
use crate::kept::{Connection, interrupted};

const BYTE_ORDER_MARK: char = '\u{feff}';
/// Enough for the largest value, in hex digits or with escapes.
const MAX_LINE_BYTES: u64 = 32 << 20;

pub(super) fn run(
    mut interpreter: Interpreter,
    connection: &Connection,
    keep_going: bool,
) -> Outcome {
    let mut script = BufReader::new(tokio::io::stdin());
    let mut script_exit = Exit::Done;
    for number in 1_u64.. {
        let next_line = async {
            tokio::select! {
                biased;
                Ok(()) = ctrl_c::pressed() => Err(interrupted()),
                line = read_line(&mut script, number) => line,
            }
        };
        let Some(line) = connection.runtime.block_on(next_line)? else {
            break;
        };
        let line = line
            .trim_start_matches(BYTE_ORDER_MARK)
            .trim_end_matches(['\r', '\n']);
        if line.contains(['\r', '\0']) {
            let why = "it is UTF-16, or has a carriage return without a line feed";
            return Err(unreadable(number, &io::Error::other(why)));
        }
        if is_exit(line) {
            break;
        }
        let exit = interpreter.run(line);
        if exit == Exit::Done {
            continue;
        }

        let why = format!("line {number} ended with exit code {}", exit as u8);
        script_exit = std::cmp::max_by_key(script_exit, exit, |exit| severity(*exit));
        if is_use(line) {
            let next = "the lines before it have run; those after it are for the other database";
            return Err(Failure::new("the script has stopped", why, next).with_exit(script_exit));
        }
        if !keep_going {
            let next = "the lines before it have run; --keep-going also runs those after it";
            return Err(Failure::new("the script has stopped", why, next).with_exit(exit));
        }
        output::complain(&format!("calamus: {why}"));
    }
    Ok(script_exit)
}

/// Reads the line with this number, including its line break; `None` at the end of the script.
async fn read_line(
    script: impl AsyncBufRead + Unpin,
    number: u64,
) -> Result<Option<String>, Failure> {
    let mut line = String::new();
    let mut limited = script.take(MAX_LINE_BYTES);
    let read = limited.read_line(&mut line).await;
    if limited.limit() == 0 {
        let why = format!("it has {} MiB or more", MAX_LINE_BYTES >> 20);
        let next = "the lines before it have run; `calamus load` reads files of data";
        return Err(unreadable(number, &io::Error::other(why)).with_next(next));
    }
    let bytes = read.map_err(|error| unreadable(number, &error))?;
    Ok((bytes > 0).then_some(line))
}

fn severity(exit: Exit) -> u8 {
    match exit {
        Exit::Done => 0,
        Exit::No => 1,
        Exit::Failed => 2,
        Exit::Usage => 3,
        Exit::Unknown => 4,
    }
}

fn unreadable(number: u64, error: &io::Error) -> Failure {
    let next =
        "the lines before it have run; write the script in UTF-8, and other bytes with --hex";
    Failure::new(
        format!("cannot read line {number} of the script"),
        error,
        next,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_line_that_is_too_long_is_refused() {
        let line = vec![b'a'; MAX_LINE_BYTES as usize + 1];
        let failure = read_line(&line[..], 1).await.unwrap_err();
        assert!(failure.why.contains("32 MiB"), "{failure}");
    }
}
