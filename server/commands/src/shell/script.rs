//! Runs the lines of a pipe or a file, each as soon as it arrives.

use std::io;

use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use calamus_host::process::output;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::line::{Interpreter, is_exit};
use crate::ctrl_c;
use crate::kept::{Connection, interrupted};

const BYTE_ORDER_MARK: char = '\u{feff}';

pub(super) fn run(
    mut interpreter: Interpreter,
    connection: &Connection,
    keep_going: bool,
) -> Outcome {
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let mut script_exit = Exit::Done;
    for number in 1_u64.. {
        let next_line = async {
            tokio::select! {
                biased;
                Ok(()) = ctrl_c::pressed() => Err(interrupted()),
                line = lines.next_line() => line.map_err(|error| unreadable(number, &error)),
            }
        };
        let Some(line) = connection.runtime.block_on(next_line)? else {
            break;
        };
        let line = line
            .trim_start_matches(BYTE_ORDER_MARK)
            .trim_end_matches('\r');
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
        if !keep_going {
            let next = "the lines before it have run; --keep-going also runs those after it";
            return Err(Failure::new("the script has stopped", why, next).with_exit(exit));
        }
        output::complain(&format!("calamus: {why}"));
        script_exit = std::cmp::max_by_key(script_exit, exit, |exit| severity(*exit));
    }
    Ok(script_exit)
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
