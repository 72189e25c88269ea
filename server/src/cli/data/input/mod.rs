//! What `load` and `txn` read: a file or standard input, in whatever form people, Windows and spreadsheets save JSON.
//!
//! | file | role |
//! | --- | --- |
//! | `mod` | opens it and makes UTF-8 of it: from UTF-16 and gzip; refuses what is no text |
//! | `utf16` | UTF-16 as UTF-8 |
//! | `live` | a text that is still written |
//! | `documents` | cuts the text into documents: one a line, an array, or each over several lines |
//! | `json` | reads one document: its end, and the field that is its key |
//! | `causes` | why a text is no JSON |
//! | `kinds` | what a file is that is no JSON, and the way from there |

mod diagnosis;
mod documents;
pub(super) mod json;
mod formats;
mod pipe;
mod utf16;

use std::fs::File;
use std::io::{self, Cursor, IsTerminal, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::Path;

use flate2::read::MultiGzDecoder;

pub(super) use documents::{BadText, Documents, Found, Place};
pub(super) use pipe::Text;

use self::formats::Kind;
use self::utf16::Utf16;
use crate::cli::{Exit, Failure};

/// Python's name for UTF-8, with a mark or without: a text that is taken byte for byte.
const UTF_8: &str = "utf-8-sig";
/// Enough to know a text and its encoding.
const HEAD_BYTES: usize = 16;
/// Enough to know any other file.
const BINARY_HEAD_BYTES: usize = 4096;

/// An open input.
pub(super) struct Input {
    pub source: Source,
    file: File,
    /// The length of a regular file that was named.
    pub file_bytes: Option<u64>,
    /// Whether the text is what the file has, byte for byte.
    pub is_plain: bool,
    reader: Box<dyn Read + Send>,
}

impl Input {
    /// Opens a file; `-` is standard input. `command` is what to pipe documents into: `load` or `txn`.
    ///
    /// # Errors
    /// If it cannot be read, or is no text; the failure names what it is.
    pub fn open(path: &Path, command: &'static str) -> Result<Input, Failure> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin { "stdin".to_owned() } else { path.display().to_string() };
        let unreadable = |error: io::Error| Failure::new(format!("cannot read {name}"), error, "check the path");
        let (file, file_bytes) = if is_stdin {
            if io::stdin().is_terminal() {
                eprintln!("calamus: reading JSON from the terminal; Ctrl+D ends it");
            }
            (File::from(io::stdin().as_fd().try_clone_to_owned().map_err(unreadable)?), None)
        } else {
            let missing = |error| {
                let is_address = name.starts_with("http://") || name.starts_with("https://");
                let fetch = format!("fetch it: curl -fsSL '{name}' | calamus {command} - ...");
                let next = if is_address { fetch } else { "check the path".to_owned() };
                Failure::new(format!("cannot open {name}"), error, next)
            };
            let file = File::open(path).map_err(missing)?;
            let metadata = file.metadata().map_err(unreadable)?;
            if metadata.is_dir() {
                let next = format!("name a file in it, or give all of them: cat {name}/* | calamus {command} - ...");
                return Err(Failure::new(format!("{name} is a folder"), "a file is needed, or - for stdin", next));
            }
            (file, metadata.is_file().then_some(metadata.len()))
        };
        let plain = file.try_clone().map_err(unreadable)?;
        let (reader, encoding, is_gzip) = text(Box::new(plain)).map_err(|refused| match refused {
            Refused::Io(error) => unreadable(error),
            Refused::Kind(kind) => {
                let why = format!("`calamus {command}` takes JSON as text; nothing was written");
                let next = Source::new(name.clone(), command).way(&kind.way);
                let exit = if command == "txn" { Exit::Usage } else { Exit::Failed };
                Failure::new(format!("{name} is {}", kind.what), why, next).with_exit(exit)
            }
        })?;
        let source = Source { name, command, encoding, is_gzip };
        Ok(Input { source, file, file_bytes, is_plain: encoding == UTF_8 && !is_gzip, reader })
    }

    /// The file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The text from this byte of it on.
    pub fn text(mut self, from: u64) -> io::Result<Text> {
        if self.file_bytes.is_none() && from == 0 {
            return Ok(Text::live(self.reader));
        }
        if self.is_plain && from > 0 {
            self.file.seek(SeekFrom::Start(from))?;
            return Ok(Text::Whole(Box::new(self.file)));
        }
        io::copy(&mut self.reader.by_ref().take(from), &mut io::sink())?;
        Ok(Text::Whole(self.reader))
    }
}

/// What is read, for messages.
#[derive(Clone, Debug)]
pub(super) struct Source {
    /// The file.
    pub name: String,
    /// What documents are piped into: `load` or `txn`.
    pub command: &'static str,
    /// Python's name for it.
    encoding: &'static str,
    is_gzip: bool,
}

impl Source {
    /// A text in UTF-8.
    pub fn new(name: String, command: &'static str) -> Source {
        Source { name, command, encoding: UTF_8, is_gzip: false }
    }

    /// An advice. One with a command for `FILE` has it with the name, and what its output is piped into.
    pub fn way(&self, way: &str) -> String {
        if self.command == "txn" && way.starts_with("make JSON lines") {
            return "`calamus load` is for tables; `calamus txn --help` shows the form of a transaction".to_owned();
        }
        let is_simple = |c: char| c.is_alphanumeric() || matches!(c, '.' | '/' | '_' | '-');
        let file = match self.name.as_str() {
            "stdin" => "FILE".to_owned(),
            name if name.chars().all(is_simple) => name.to_owned(),
            name => format!("'{}'", name.replace('\'', "'\\''")),
        };
        // Programs take neither as it is; the shell gives them what they take.
        let file = if self.is_gzip { format!("<(gzip -dc {file})") } else { file };
        let file = match self.encoding {
            _ if way.contains("ENCODING") => file,
            "utf-16" => format!("<(iconv -f UTF-16 -t UTF-8 {file})"),
            "utf-16-le" => format!("<(iconv -f UTF-16LE -t UTF-8 {file})"),
            "utf-16-be" => format!("<(iconv -f UTF-16BE -t UTF-8 {file})"),
            _ => file,
        };
        match way.contains("FILE") {
            true => {
                let rounds = if way.contains("jq -c") {
                    "\n        (jq 1.6 and older round integers of 16 digits or more)"
                } else {
                    ""
                };
                let way = way.replace("ENCODING", self.encoding).replace("FILE", &file);
                format!("{way} | calamus {} - ...{rounds}", self.command)
            }
            false => way.to_owned(),
        }
    }
}

enum Refused {
    Io(io::Error),
    Kind(Kind),
}

impl From<io::Error> for Refused {
    fn from(error: io::Error) -> Refused {
        Refused::Io(error)
    }
}

/// Reads on until there are so many bytes, or a line, or no more: the second line of a pipe may come much later.
fn fill(reader: &mut dyn Read, head: &mut Vec<u8>, bytes: usize) -> io::Result<()> {
    while head.len() < bytes && !(head.len() > 4 && head.contains(&b'\n')) {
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

/// The same as UTF-8; the encoding that it was in, and whether it was compressed.
fn text(mut reader: Box<dyn Read + Send>) -> Result<(Box<dyn Read + Send>, &'static str, bool), Refused> {
    let mut head = Vec::new();
    fill(&mut *reader, &mut head, HEAD_BYTES)?;
    let is_gzip = head.starts_with(b"\x1f\x8b");
    if is_gzip {
        reader = Box::new(MultiGzDecoder::new(Cursor::new(std::mem::take(&mut head)).chain(reader)));
        fill(&mut *reader, &mut head, HEAD_BYTES)?;
    }
    // Text has no NUL bytes, apart from UTF-16.
    if head.contains(&0) || head.starts_with(b"PK") {
        fill(&mut *reader, &mut head, BINARY_HEAD_BYTES)?;
    }
    if let Some(kind) = formats::binary(&head) {
        return Err(Refused::Kind(kind));
    }
    let refused = |what: &str, way: &str| Err(Refused::Kind(Kind { what: what.to_owned(), way: way.to_owned() }));
    let encoding = match head[..head.len().min(4)] {
        [0, 0, 0, 0] => {
            let way = "write or copy it again: its content was lost, by a crash or a copy that broke off";
            return refused("nothing but NUL bytes at its beginning", way);
        }
        [0xff, 0xfe, 0, 0] | [0, 0, 0xfe, 0xff] | [b'{' | b'[', 0, 0, 0] | [0, 0, 0, b'{' | b'['] => {
            return refused("in UTF-32", "iconv -f UTF-32 -t UTF-8 FILE");
        }
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "utf-16",
        // Without a mark: the first characters of JSON are ASCII.
        [1..=0xff, 0, 1..=0xff, 0] => "utf-16-le",
        [0, 1..=0xff, 0, 1..=0xff] => "utf-16-be",
        _ => UTF_8,
    };
    let is_big_endian = head.starts_with(b"\xfe\xff") || encoding == "utf-16-be";
    let whole = Cursor::new(head).chain(reader);
    Ok(match encoding.starts_with("utf-16") {
        true => (Box::new(Utf16::new(whole, is_big_endian)), encoding, is_gzip),
        false => (Box::new(whole), encoding, is_gzip),
    })
}
