//! The format of an export: a JSON object for each counter, with the fields of the message
//! `Counter`. A merge ignores `value`, and any field that it does not know.
//!
//! ```text
//! {"name":"home","value":"2","cells":[{"site":"9c","sequence":2,"total":"7","reset_sequence":1,"reset_total":"5"}]}
//! ```

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};
use std::path::Path;

use calamus_client::{Counter, CounterCell};
use calamus_commands::input::{Documents, Input, InputError};
use calamus_host::failure::{Exit, Failure};
use calamus_host::service::layers::PAGE_BYTES;
use calamus_proto::v1;
use calamus_replication::error::TxnError;
use serde_json::{Value, json};

use crate::cells::Cells;
use crate::rules::{PAGE_COUNTERS, check_name};

/// Any valid counter is smaller, even with indentation and escapes.
const MAX_OBJECT_BYTES: usize = 1 << 20;
const AS_EXPORTED: &str = "pass the output of `calamus counter export` unchanged";

/// A counter as JSON, with a line break.
pub fn line(counter: &Counter) -> String {
    let describe = |cell: &CounterCell| {
        json!({
            "site": cell.site,
            "sequence": cell.sequence,
            "total": cell.total.to_string(),
            "reset_sequence": cell.reset_sequence,
            "reset_total": cell.reset_total.to_string(),
        })
    };
    let name = json!(counter.name);
    let value = counter.value;
    let cells: Value = counter.cells.iter().map(describe).collect();
    format!(r#"{{"name":{name},"value":"{value}","cells":{cells}}}"#) + "\n"
}

/// An error begins with the path of its field.
fn parse(text: &[u8]) -> Result<Counter, String> {
    let object: Value = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    let mut counter = Counter::default();
    counter.name = string(&object, "name")?;
    check_name("name", &counter.name).map_err(|error| TxnError::from(error).message)?;
    let cells = object["cells"].as_array().ok_or("cells: expected a list")?;
    for (at, cell) in cells.iter().enumerate() {
        let cell = parse_cell(cell).map_err(|why| format!("cells[{at}].{why}"))?;
        counter.cells.push(cell);
    }
    counter.value = Cells::parse(&v1::Counter::from(&counter).cells)?.value();
    Ok(counter)
}

fn parse_cell(object: &Value) -> Result<CounterCell, String> {
    let mut cell = CounterCell::default();
    cell.site = string(object, "site")?;
    cell.sequence = number(object, "sequence")?;
    cell.total = number(object, "total")?;
    cell.reset_sequence = number(object, "reset_sequence")?;
    cell.reset_total = number(object, "reset_total")?;
    Ok(cell)
}

fn string(object: &Value, field: &str) -> Result<String, String> {
    let text = object[field].as_str().map(str::to_owned);
    text.ok_or_else(|| format!("{field}: expected a string"))
}

/// Takes a whole number with or without quotes.
fn number<T: std::str::FromStr>(object: &Value, field: &str) -> Result<T, String> {
    let parsed = match &object[field] {
        Value::String(digits) => digits.parse(),
        other => other.to_string().parse(),
    };
    parsed.map_err(|_| format!("{field}: expected a whole number in its range"))
}

/// An export that was checked to its end, so that a bad file changes nothing. It waits in a
/// temporary file, because a pipe can be read only once.
pub struct Checked(BufReader<File>);

impl Checked {
    /// Reads a file, or stdin for `-`, and keeps the counters with this prefix.
    pub fn read(path: &Path, prefix: &str) -> Result<Checked, Failure> {
        let input = Input::open(path, "counter merge COLLECTION")?;
        let source = input.source.clone();
        let name = source.name.clone();
        let malformed = |line: u64, what: String, next: &str| {
            let why = format!("{name}, line {line}: {what}");
            Failure::new("nothing was merged", why, next).with_exit(Exit::Usage)
        };
        let unreadable = |error| match error {
            InputError::Line { line, what, .. } => malformed(line, what, AS_EXPORTED),
            InputError::Io { line, error } => malformed(line, error.to_string(), "check the file"),
        };

        let mut documents = Documents::new(input.buffer(), source, MAX_OBJECT_BYTES);
        let mut copy = BufWriter::new(tempfile::tempfile().map_err(copy_failed)?);
        while let Some(document) = documents.next("").map_err(unreadable)? {
            let parsed = parse(&document.text);
            let counter = parsed.map_err(|why| malformed(document.line, why, AS_EXPORTED))?;
            if counter.name.starts_with(prefix) {
                write!(copy, "{}", line(&counter)).map_err(copy_failed)?;
            }
        }
        // This flushes the buffer.
        copy.rewind().map_err(copy_failed)?;
        let (file, _) = copy.into_parts();
        Ok(Checked(BufReader::new(file)))
    }

    /// An empty page is the end.
    pub fn next_page(&mut self) -> Result<Vec<Counter>, Failure> {
        let mut page = Vec::new();
        let mut bytes = 0;
        for line in (&mut self.0).lines().take(PAGE_COUNTERS) {
            let line = line.map_err(copy_failed)?;
            let parsed = parse(line.as_bytes()).map_err(io::Error::other);
            page.push(parsed.map_err(copy_failed)?);
            bytes += line.len();
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        Ok(page)
    }
}

fn copy_failed(error: io::Error) -> Failure {
    let next = "set TMPDIR to a folder with space for the export";
    Failure::new("cannot keep a temporary copy of the export", error, next)
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;

    use super::*;

    const GOLDEN: &str = r#"{"name":"é","value":"2","cells":[{"site":"9c","sequence":2,"total":"7","reset_sequence":1,"reset_total":"5"}]}"#;

    fn read(bytes: impl AsRef<[u8]>) -> Result<Checked, Failure> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        Checked::read(file.path(), "")
    }

    #[test]
    fn an_export_is_read_however_it_was_saved() {
        let golden: Value = GOLDEN.parse().unwrap();
        let windows = format!("\u{feff}\r\n{GOLDEN}\r\n\r\n");
        let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let indented = format!("[{golden:#}]");
        let forms: [Vec<u8>; 4] = [GOLDEN.into(), windows.into(), utf16, indented.into()];
        for bytes in forms {
            let page = read(bytes).unwrap().next_page().unwrap();
            let lines: String = page.iter().map(line).collect();
            assert_eq!(lines.parse::<Value>().unwrap(), golden);
        }
    }

    #[test]
    fn a_long_export_comes_in_pages() {
        let mut export = read(GOLDEN.repeat(PAGE_COUNTERS + 1)).unwrap();
        for expected in [PAGE_COUNTERS, 1, 0] {
            assert_eq!(export.next_page().unwrap().len(), expected);
        }
    }

    #[test]
    fn an_error_names_its_line_and_field() {
        for (good, bad, words) in [
            (r#""7""#, "7.5", "line 2: cells[0].total"),
            (":1,", ":3,", "line 2: cells[0].reset_sequence"),
            ("cells", "sites", "line 2: cells"),
            ("é", "", "line 2: name"),
            ("}]}", "", "line 2: "),
        ] {
            let text = format!("{GOLDEN}\n{}", GOLDEN.replace(good, bad));
            let failure = read(text).err().unwrap();
            assert!(failure.why.contains(words), "{failure}");
        }
    }

    #[test]
    fn fuzz_counter_export() {
        let cell = |site: &str, total| {
            let mut cell = CounterCell::default();
            cell.site = site.to_owned();
            cell.sequence = 2;
            cell.total = total;
            cell
        };
        let mut sample = Counter::default();
        sample.name = "home".to_owned();
        sample.cells = vec![cell("9c", 7), cell("a0", -(10_i128.pow(34)))];
        Fuzz::new([line(&sample)]).max_bytes(8192).run(|text| {
            let counter = parse(text).ok()?;
            assert_eq!(parse(line(&counter).as_bytes()), Ok(counter));
            Some(())
        });
    }
}
