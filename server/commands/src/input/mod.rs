//! The input of a command: JSON or CSV from a file or stdin, in the encodings and layouts
//! that common tools produce.
//!
//! | file | role |
//! | --- | --- |
//! | `mod` | opens the input, detects gzip and the encoding, rejects binary files |
//! | `utf16` | converts UTF-16 to UTF-8 |
//! | `pipe` | reads a pipe, and detects when it is idle |
//! | `buffer` | holds the text being parsed, and counts its lines |
//! | `csv` | finds the header of a table, and reads its rows |
//! | `documents` | splits the text into documents: JSON lines, arrays, or multi-line objects |
//! | `json` | scans one document for its end and its key field |
//! | `diagnosis` | explains syntax errors |
//! | `formats` | recognises other file formats, and suggests a conversion |

mod buffer;
pub mod csv;
mod diagnosis;
mod documents;
mod formats;
#[cfg(test)]
mod fuzz_test;
pub mod json;
mod pipe;
mod utf16;

use std::fs::File;
use std::io::{self, Cursor, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::Path;

use flate2::read::MultiGzDecoder;

pub use buffer::{Buffer, InputError, TextOffset};
pub use diagnosis::Diagnosis;
pub use documents::{Documents, RawDocument};
pub use pipe::Text;

use calamus_host::failure::{Exit, Failure};

use self::diagnosis::Finding;
use self::utf16::Utf16;

/// The encoding that needs no conversion.
const UTF_8: &str = "UTF-8";
/// Enough to detect the encoding of a text.
const HEAD_BYTES: usize = 16;
/// Enough to recognise a binary format.
const BINARY_HEAD_BYTES: usize = 4096;
const JQ_NOTE: &str = "\n        (jq 1.6 and older round integers of 16 digits or more)";

/// An open input.
pub struct Input {
    pub source: InputSource,
    pub file: File,
    /// The length, if the input is a named regular file.
    pub file_bytes: Option<u64>,
    /// Whether the file is uncompressed UTF-8, so that text offsets are file offsets.
    pub is_plain: bool,
    reader: Box<dyn Read + Send>,
}

impl Input {
    /// Opens a file, or stdin for `-`. `command`, such as `load`, appears in advice.
    ///
    /// # Errors
    /// If the input is unreadable or binary. The failure names its format.
    pub fn open(path: &Path, command: &'static str) -> Result<Input, Failure> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin {
            "stdin".to_owned()
        } else {
            path.display().to_string()
        };
        let cannot_read = |error| unreadable(&name, error);
        let (file, file_bytes) = if is_stdin {
            (open_stdin().map_err(cannot_read)?, None)
        } else {
            open_file(path, &name, command)?
        };

        let plain = file.try_clone().map_err(cannot_read)?;
        let decoded = decode(Box::new(plain)).map_err(cannot_read)?;
        let (reader, encoding, is_gzip) =
            decoded.map_err(|format| unsupported(&name, command, &format))?;
        let source = InputSource {
            name,
            command,
            encoding,
            is_gzip,
        };
        Ok(Input {
            source,
            file,
            file_bytes,
            is_plain: encoding == UTF_8 && !is_gzip,
            reader,
        })
    }

    /// Returns the decoded text.
    pub fn text(self) -> Text {
        if self.file_bytes.is_none() {
            Text::pipe(self.reader)
        } else {
            Text::Whole(self.reader)
        }
    }

    /// Returns the decoded text, for a parser.
    pub fn buffer(self) -> Buffer {
        match self.file_bytes {
            Some(_) => Buffer::new(Text::Whole(self.reader), self.is_plain.then_some(self.file)),
            None => Buffer::new(self.text(), None),
        }
    }
}

fn open_stdin() -> io::Result<File> {
    if io::stdin().is_terminal() {
        eprintln!("calamus: reading from the terminal; Ctrl+D ends it");
    }
    io::stdin().as_fd().try_clone_to_owned().map(File::from)
}

/// Returns the file, and its length if it is a regular file.
fn open_file(path: &Path, name: &str, command: &str) -> Result<(File, Option<u64>), Failure> {
    let file = File::open(path).map_err(|error| {
        let is_address = name.starts_with("http://") || name.starts_with("https://");
        let next = if is_address {
            format!("fetch it: curl -fsSL '{name}' | calamus {command} - ...")
        } else {
            "check the path".to_owned()
        };
        Failure::new(format!("cannot open {name}"), error, next)
    })?;

    let metadata = file.metadata().map_err(|error| unreadable(name, error))?;
    if metadata.is_dir() {
        let why = "a file is needed, or - for stdin";
        let next = format!(
            "name a file in it, or give all of them: cat {name}/* | calamus {command} - ..."
        );
        return Err(Failure::new(format!("{name} is a folder"), why, next));
    }
    Ok((file, metadata.is_file().then_some(metadata.len())))
}

fn unreadable(name: &str, error: io::Error) -> Failure {
    Failure::new(format!("cannot read {name}"), error, "check the path")
}

/// The failure for an input in a format that the command does not read.
fn unsupported(name: &str, command: &'static str, format: &Diagnosis) -> Failure {
    let (takes, exit) = match command {
        "txn" => ("JSON", Exit::Usage),
        "load" => ("JSON or CSV", Exit::Failed),
        _ => ("its input", Exit::Failed),
    };
    let why = format!("`calamus {command}` takes {takes} as text; nothing was written");
    let next = InputSource::new(name.to_owned(), command).advice(format);
    Failure::new(format!("{name} is {}", format.what), why, next).with_exit(exit)
}

/// Describes the input, for error messages.
#[derive(Clone, Debug)]
pub struct InputSource {
    /// The path, or "stdin".
    pub name: String,
    /// The command that reads it, such as `load`.
    pub command: &'static str,
    /// The encoding, as `iconv` names it.
    encoding: &'static str,
    is_gzip: bool,
}

impl InputSource {
    /// An uncompressed UTF-8 input.
    pub fn new(name: String, command: &'static str) -> InputSource {
        InputSource {
            name,
            command,
            encoding: UTF_8,
            is_gzip: false,
        }
    }

    /// The failure of a command that stops at this error. `effect` says what it has changed.
    pub fn failure(&self, error: InputError, effect: &str) -> Failure {
        let (line, what, next) = match error {
            InputError::Line { line, what, next } => (line, what, next),
            InputError::Io { line, error } => {
                let next = "check the file, or write it again".to_owned();
                (line, error.to_string(), next)
            }
        };
        let place = format!("cannot read line {line} of {}", self.name);
        Failure::new(place, format!("{what}; {effect}"), next)
    }

    /// Whether the name ends as that of a table does.
    fn is_named_csv(&self) -> bool {
        let name = self.name.to_lowercase();
        [".csv", ".tsv"]
            .iter()
            .any(|extension| name.trim_end_matches(".gz").ends_with(extension))
    }

    /// The error for the line of byte `at` in the rest of `text`.
    fn bad_line(&self, text: &Buffer, at: usize, cause: Diagnosis) -> InputError {
        let next = self.advice(&cause);
        InputError::Line {
            line: text.line_at(at),
            what: cause.what,
            next,
        }
    }

    /// Completes advice. If it is a command on `FILE`, fills in the file, and pipes the output into
    /// `calamus`.
    pub fn advice(&self, cause: &Diagnosis) -> String {
        let is_for_tables = matches!(cause.finding, Finding::Table | Finding::Convertible);
        if self.command == "txn" && is_for_tables {
            return "`calamus load` is for tables; `calamus txn --help` shows the format of a \
                 transaction"
                .to_owned();
        }
        let advice = cause.next.as_str();
        if !advice.contains("FILE") {
            return advice.to_owned();
        }
        let is_simple = |c: char| c.is_alphanumeric() || matches!(c, '.' | '/' | '_' | '-');
        let file = match self.name.as_str() {
            "stdin" => "FILE".to_owned(),
            name if name.chars().all(is_simple) => name.to_owned(),
            name => format!("'{}'", name.replace('\'', "'\\''")),
        };
        // The suggested tools read neither gzip nor UTF-16, so the shell converts the file for
        // them.
        let file = if self.is_gzip {
            format!("<(gzip -dc {file})")
        } else {
            file
        };
        let file = if self.encoding == UTF_8 {
            file
        } else {
            format!("<(iconv -f {} -t UTF-8 {file})", self.encoding)
        };
        let note = if advice.contains("jq -c") {
            JQ_NOTE
        } else {
            ""
        };
        let advice = advice.replace("FILE", &file);
        format!("{advice} | calamus {} - ...{note}", self.command)
    }
}

/// Reads up to `bytes` into `head`. Stops after a line, because the next line of a pipe may come
/// much later.
fn fill(reader: &mut dyn Read, head: &mut Vec<u8>, bytes: usize) -> io::Result<()> {
    while head.len() < bytes {
        let has_line = head.len() > 4 && head.contains(&b'\n');
        if has_line {
            break;
        }
        let mut more = vec![0; bytes - head.len()];
        match reader.read(&mut more) {
            Ok(0) => break,
            Ok(count) => head.extend_from_slice(&more[..count]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// A reader of UTF-8, the original encoding, and whether the input is compressed.
type Decoded = (Box<dyn Read + Send>, &'static str, bool);

/// Detects gzip and the encoding. The inner error describes an unsupported format.
fn decode(mut reader: Box<dyn Read + Send>) -> io::Result<Result<Decoded, Diagnosis>> {
    let mut head = Vec::new();
    fill(&mut *reader, &mut head, HEAD_BYTES)?;
    let is_gzip = head.starts_with(b"\x1f\x8b");
    if is_gzip {
        let compressed = Cursor::new(std::mem::take(&mut head)).chain(reader);
        reader = Box::new(MultiGzDecoder::new(compressed));
        fill(&mut *reader, &mut head, HEAD_BYTES)?;
    }
    // Text has no NUL bytes, apart from UTF-16.
    if head.contains(&0) || head.starts_with(b"PK") {
        fill(&mut *reader, &mut head, BINARY_HEAD_BYTES)?;
    }
    if let Some(format) = formats::binary(&head) {
        return Ok(Err(format));
    }
    let refused = |what: &str, advice: &str| Ok(Err(Diagnosis::new(what, advice)));
    let encoding = match head[..head.len().min(4)] {
        [0, 0, 0, 0] => {
            let advice =
                "write or copy it again: a crash or an interrupted copy destroyed its content";
            return refused("nothing but NUL bytes at its beginning", advice);
        }
        [0xff, 0xfe, 0, 0]
        | [0, 0, 0xfe, 0xff]
        | [b'{' | b'[', 0, 0, 0]
        | [0, 0, 0, b'{' | b'['] => {
            return refused("in UTF-32", "iconv -f UTF-32 -t UTF-8 FILE");
        }
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "UTF-16",
        // No byte-order mark: rely on the text starting with ASCII characters.
        [1..=0xff, 0, 1..=0xff, 0] => "UTF-16LE",
        [0, 1..=0xff, 0, 1..=0xff] => "UTF-16BE",
        _ => UTF_8,
    };
    let is_big_endian = head.starts_with(b"\xfe\xff") || encoding == "UTF-16BE";
    let whole = Cursor::new(head).chain(reader);
    reader = if encoding == UTF_8 {
        Box::new(whole)
    } else {
        Box::new(Utf16::new(whole, is_big_endian))
    };
    Ok(Ok((reader, encoding, is_gzip)))
}
