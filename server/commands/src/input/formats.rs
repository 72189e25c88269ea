//! Recognises file formats other than JSON. The advice is usually a command whose output can be
//! loaded.

use super::diagnosis::{Diagnosis, Finding};

const SAVE_AS_CSV: &str = "save the sheet as CSV (UTF-8), and load that file";
/// The advice for a table where JSON was expected.
const LOAD_TABLE: &str = "load it with --key COLUMN, and name its separator with --separator";
const NO_DATA: &str = "export the data itself, as JSON or CSV";

/// Binary formats as (offset, magic bytes, description, advice).
const BINARY: &[(usize, &[u8], &str, &str)] = &[
    (
        0,
        b"SQLite format 3\0",
        "an SQLite database",
        "sqlite3 -json FILE 'SELECT * FROM ...'",
    ),
    (
        0,
        b"PAR1",
        "a Parquet file",
        "duckdb -c \"COPY (FROM 'FILE') TO '/dev/stdout' (FORMAT json)\"",
    ),
    (
        0,
        b"ARROW1",
        "an Arrow file",
        "duckdb, pandas or polars write it as JSON lines",
    ),
    (
        0,
        b"ORC",
        "an ORC file",
        "pandas or polars write it as JSON lines",
    ),
    (0, b"Obj\x01", "an Avro file", "avro-tools tojson FILE"),
    (
        0,
        b"{\\rtf",
        "a rich text (RTF) document",
        "save it as plain text",
    ),
    (0, b"%PDF-", "a PDF document", NO_DATA),
    (
        0,
        b"bplist00",
        "a macOS property list",
        "plutil -convert json -o - FILE",
    ),
    (0, b"PK\x05\x06", "an empty zip archive", NO_DATA),
    (
        0,
        b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1",
        "an old Excel or Word file",
        SAVE_AS_CSV,
    ),
    (
        0,
        b"\x28\xb5\x2f\xfd",
        "compressed by zstd",
        "zstd -dc FILE",
    ),
    (0, b"BZh", "compressed by bzip2", "bzip2 -dc FILE"),
    (0, b"\xfd7zXZ\0", "compressed by xz", "xz -dc FILE"),
    (0, b"\x04\x22\x4d\x18", "compressed by lz4", "lz4 -dc FILE"),
    (0, b"7z\xbc\xaf\x27\x1c", "a 7-Zip archive", "7z x -so FILE"),
    (0, b"Rar!", "a RAR archive", "unrar p -inul FILE"),
    (257, b"ustar", "a tar archive", "tar -xOf FILE"),
    (0, b"\x89PNG", "an image", NO_DATA),
    (0, b"\xff\xd8\xff", "an image", NO_DATA),
    (0, b"GIF8", "an image", NO_DATA),
    (0, b"\x7fELF", "a program", NO_DATA),
    (
        0,
        b"\x80\x04\x95",
        "a Python pickle",
        "write it with json.dumps instead",
    ),
];

/// How SQL dumps begin, apart from comments.
const SQL: &[&str] = &[
    "insert into",
    "create table",
    "create database",
    "drop table",
    "begin transaction",
    "begin;",
    "pragma ",
    "set @",
    "set names",
    "set statement_timeout",
    "copy public.",
    "/*!",
];

/// Recognises a binary format by its first bytes.
pub(super) fn binary(head: &[u8]) -> Option<Diagnosis> {
    let has = |part: &[u8]| head.windows(part.len()).any(|window| window == part);
    if head.starts_with(b"PK\x03\x04") {
        let is_office = has(b"word/") || has(b"ppt/") || has(b"opendocument");
        let (what, advice) = if has(b"xl/") {
            ("an Excel workbook", SAVE_AS_CSV)
        } else if has(b"opendocument.spreadsheet") {
            ("a LibreOffice spreadsheet", SAVE_AS_CSV)
        } else if is_office {
            ("an Office document", NO_DATA)
        } else if has(b"[Content_Types].xml") {
            // Office writes its table of contents first. The part names may lie beyond `head`.
            ("an Excel workbook or another Office file", SAVE_AS_CSV)
        } else {
            ("a zip archive", "unzip -p FILE")
        };
        return Some(Diagnosis::new(what, advice));
    }
    // A table may begin like a format: `ORCID,name`.
    let is_text = !head
        .iter()
        .any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
    let fits = |(at, bytes, ..): &&(usize, &[u8], &str, &str)| {
        let is_word = bytes
            .iter()
            .all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit());
        head.get(*at..).is_some_and(|rest| rest.starts_with(bytes)) && !(is_word && is_text)
    };
    if let Some((_, _, what, advice)) = BINARY.iter().find(fits) {
        return Some(Diagnosis::new(*what, *advice));
    }
    // A BSON document starts with its length and the type of its first field.
    let is_bson = matches!(head, [_, _, 0, 0, 1..=0x13, b'A'..=b'z', ..]);
    is_bson.then(|| Diagnosis::new("BSON, as MongoDB dumps it", "bsondump --quiet FILE"))
}

/// Recognises bytes that cannot be text in any encoding.
pub(super) fn unknown_binary(beginning: &[u8]) -> Option<Diagnosis> {
    let is_control =
        |byte: &u8| *byte < 0x20 && !matches!(*byte, b'\t'..=b'\r' | 0x1a | 0x1b | 0x1e);
    beginning
        .iter()
        .any(is_control)
        .then(|| Diagnosis::new("a binary file", NO_DATA))
}

/// Recognises a text format by its first lines.
pub(super) fn text(beginning: &[u8]) -> Option<Diagnosis> {
    let text = String::from_utf8_lossy(beginning);
    let text = text.trim_start_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    let lines: Vec<&str> = text
        .split(['\n', '\r'])
        .filter(|line| !line.trim().is_empty())
        .take(3)
        .collect();
    let first = lines.first()?.trim_end();
    let lower = first.to_ascii_lowercase();
    let begins = |words: &[&str]| words.iter().any(|word| lower.starts_with(word));
    if let Some(kind) = wrapped(&lines) {
        return Some(kind);
    }
    if first.starts_with('[') {
        let is_name =
            |c: char| c.is_alphanumeric() || matches!(c, '[' | ']' | '.' | '_' | '-' | ' ');
        let is_section = first.len() > 2 && first.ends_with(']') && first.chars().all(is_name);
        let is_settings = is_section && lines.get(1).is_some_and(|line| line.contains('='));
        return is_settings.then(|| Diagnosis::new("settings (TOML or INI)", NO_DATA));
    }
    if begins(&["<!doctype html", "<html", "<head", "<body"]) {
        let advice = "check it: an error or login page may have been saved instead of the data";
        return Some(Diagnosis::new("a web page (HTML)", advice));
    }
    let begins_with_tag =
        first.starts_with('<') && !first.starts_with("<!--") && text.contains('>');
    if begins(&["<?xml"]) || begins_with_tag {
        return Some(Diagnosis::new("XML", "xq -c '.ROOT.ELEMENT[]' FILE"));
    }
    if begins(&["http/1.", "http/2"]) {
        return Some(Diagnosis::new(
            "an HTTP response with its headers",
            "save it without them (curl without -i)",
        ));
    }
    if begins(&["version https://git-lfs"]) {
        return Some(Diagnosis::new("a Git LFS pointer", "git lfs pull"));
    }
    let is_sql = |line: &&str| {
        SQL.iter()
            .any(|word| line.to_ascii_lowercase().starts_with(word))
    };
    let is_sql_comment = first.starts_with("--") && !first.starts_with("---");
    if lines.iter().any(is_sql) || is_sql_comment {
        let advice = "load it into its database, and export rows as JSON (psql -At -c 'SELECT \
             row_to_json(t) FROM t', sqlite3 -json)";
        return Some(Diagnosis::new("SQL", advice));
    }
    if let Some(kind) = table(beginning) {
        return Some(kind);
    }
    let is_marked = first == "---" || first.starts_with("--- ") || lower.starts_with("%yaml");
    let is_list = first.starts_with("- ")
        || (is_marked && lines.get(1).is_some_and(|line| line.starts_with("- ")));
    // A single `name: text` line is more likely an error message than YAML.
    let is_mapping = lines.len() > 1 && lines.iter().all(|line| is_yaml(line));
    if is_marked || is_list || is_mapping {
        let advice = if is_list {
            "yq -o=json -I=0 '.[]' FILE"
        } else {
            "yq -o=json -I=0 . FILE"
        };
        return Some(Diagnosis::new("YAML", advice));
    }
    let is_cell = |line: &&str| {
        line.trim()
            .chars()
            .all(|c| c.is_alphanumeric() || "_-.@".contains(c))
    };
    let is_column =
        lines.len() > 1 && first.starts_with(char::is_alphabetic) && lines.iter().all(is_cell);
    is_column.then(|| Diagnosis::new("CSV with one column", LOAD_TABLE).found(Finding::Table))
}

/// Whether [`text`] has recognised a table.
pub(super) fn is_table(format: &Diagnosis) -> bool {
    format.finding == Finding::Table
}

fn is_yaml(line: &str) -> bool {
    let line = line.trim();
    let is_name =
        |name: &str| !name.is_empty() && !name.contains(['{', '"', '\'']) && name.len() < 40;
    line.starts_with("- ")
        || line
            .split_once(':')
            .is_some_and(|(name, rest)| is_name(name) && (rest.is_empty() || rest.starts_with(' ')))
}

/// Recognises JSON that is embedded in a log, an event stream or a script.
fn wrapped(lines: &[&str]) -> Option<Diagnosis> {
    let is_event = |line: &&str| {
        line.strip_prefix("data:")
            .is_some_and(|data| data.trim_start().starts_with('{'))
    };
    if lines.iter().any(is_event) {
        return Some(Diagnosis::new(
            "a stream of events (SSE)",
            "sed -n 's/^data: *//p' FILE",
        ));
    }
    let before = |line: &str| {
        let at = line.find(['{', '['])?;
        let json = line[at..].replace(' ', "");
        let script = line[..at].trim_end();
        let is_begun = matches!(json.trim_end(), "{" | "[")
            && (script.ends_with(['=', ':', '(']) || script.ends_with("export default"));
        let is_json = json.starts_with("{\"") || json.starts_with("[{") || is_begun;
        let is_text = line.starts_with(char::is_alphanumeric) && !line[..at].contains(['"', '\'']);
        (is_json && is_text).then(|| line[..at].trim_end().to_owned())
    };
    let first = before(lines.first()?)?;
    let what = format!(
        "text with JSON in it: `{}` is before it",
        first.chars().take(40).collect::<String>()
    );
    // A multi-line document has a prefix only on its first line.
    let each = lines.len() > 1 && before(lines[1]).is_some();
    let advice = if each {
        "sed 's/^[^[{]*//' FILE"
    } else {
        "sed '1s/^[^[{]*//; $s/[;) ]*$//' FILE"
    };
    Some(Diagnosis::new(what, advice))
}

/// Counts the fields of a line: all of them, and the non-empty ones.
fn fields(line: &str, separator: char) -> (usize, usize) {
    let mut quoted = false;
    let is_end = |c: char| {
        quoted ^= c == '"';
        c == separator && !quoted
    };
    let mut all = 0;
    let mut filled = 0;
    for field in line.split(is_end) {
        all += 1;
        if !field.trim().is_empty() {
            filled += 1;
        }
    }
    (all, filled)
}

/// Recognises CSV and TSV. Spreadsheets may put titles, empty rows and `sep=;` above the header.
fn table(beginning: &[u8]) -> Option<Diagnosis> {
    let text = String::from_utf8_lossy(beginning).replace("\r\n", "\n");
    let text = text.trim_start_matches('\u{feff}');
    let mut lines: Vec<(usize, String)> = Vec::new();
    let mut quoted = false;
    let numbered = text.split(['\n', '\r']).enumerate();
    let filled = numbered.filter(|(_, line)| !line.trim().is_empty());
    for (number, line) in filled.take(20) {
        match lines.last_mut() {
            // A quoted field may span lines.
            Some((_, before)) if quoted => before.push_str(line),
            _ => lines.push((number, line.to_owned())),
        }
        quoted ^= line.matches('"').count() % 2 == 1;
    }
    if lines
        .iter()
        .any(|(_, line)| line.trim_start().starts_with(['{', '[', '`']))
    {
        return None;
    }
    // A table drawn with ASCII borders.
    if lines
        .first()
        .is_some_and(|(_, line)| line.starts_with(['|', '+']))
    {
        return Some(Diagnosis::new("a printed table", NO_DATA));
    }
    // The header is the first line that has several fields, and as many as the next line.
    let names = |separator: char| {
        let is_names = |at: &usize| {
            let (all, filled) = fields(&lines[*at].1, separator);
            let fits_next = match lines.get(at + 1) {
                Some((_, next)) => fields(next, separator).0 == all,
                None => *at == 0,
            };
            fits_next && filled > 1
        };
        (0..lines.len())
            .find(is_names)
            .map(|at| (lines[at].0, separator))
    };
    let (_, separator) = ['\t', ';', ',', '|']
        .into_iter()
        .filter_map(names)
        .min_by_key(|(above, _)| *above)?;
    let kind = if separator == '\t' {
        "TSV (a table with tabs)"
    } else {
        "CSV"
    };
    let what = match separator {
        ',' | '\t' => kind.to_owned(),
        separator => format!("{kind} with `{separator}` between its fields"),
    };
    Some(Diagnosis::new(what, LOAD_TABLE).found(Finding::Table))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_formats_are_recognised() {
        let cases = [
            ("id,city\na,Bern\nb,Graz", "CSV"),
            ("id,city", "CSV"),
            ("\u{feff}id;city;n\r\na;Bern;1,5\r\n", "`;`"),
            ("sep=;\nid;city\n1;2\n", "`;`"),
            ("id\tcity\na\tBern, BE", "TSV"),
            ("Cities of the world\n\nid,city\na,Bern", "CSV"),
            ("\"a, b\",c\nd,\"e\"", "CSV"),
            ("- id: a\n  city: Bern", "YAML"),
            ("---\nid: a", "YAML"),
            ("id: a\ncity: Bern\n", "YAML"),
            ("/* dump */\nINSERT INTO t VALUES (1, 2);\n", "SQL"),
            ("id,text\n1,\"two\nlines\"\n2,one\n", "CSV"),
            ("| id | city |\n|----|------|\n", "printed"),
            ("event: x\ndata: {\"id\":1}\n", "sed -n"),
            ("export default [\n  {\n", "sed '1s/"),
            ("<?xml version=\"1.0\"?>", "XML"),
            ("<cities><city/></cities>", "XML"),
            ("<!DOCTYPE html>\n<html>", "HTML"),
            ("-- MySQL dump 10.13\n", "SQL"),
            (
                "INSERT INTO t VALUES (1, 2);\nINSERT INTO t VALUES (3, 4);",
                "SQL",
            ),
            (
                "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 1",
                "Git LFS",
            ),
            ("[main]\nname = \"a\"\n", "settings"),
            ("Cities,,\n,,\nid,city,n\na,Bern,1\n", "CSV"),
            ("# Exported: today\r\n\r\nid;city\r\na;Bern\r\n", "CSV"),
            ("id,tags\n1,a;b\n2,c;d\n", "CSV"),
            (
                "1 INFO {\"id\":1,\"n\":1}\n2 INFO {\"id\":2,\"n\":1}\n",
                "sed 's/",
            ),
            ("window.cities = [ {\n  \"id\": 1", "sed '1s/"),
            (
                "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n{}",
                "headers",
            ),
        ];
        for (beginning, word) in cases {
            let kind = text(beginning.as_bytes());
            let has = |kind: &Diagnosis| kind.what.contains(word) || kind.next.contains(word);
            assert!(kind.as_ref().is_some_and(has), "{beginning:?}: {kind:?}");
        }
        for other in [
            "",
            "hello",
            "404: Not Found",
            "// comment, of course\n{\"id\":1}",
            "```json\n{}\n```",
            "'a'",
            "12",
            "{'id': 'a'}",
            "[1]\n",
        ] {
            assert_eq!(text(other.as_bytes()), None, "{other:?}");
        }
    }

    #[test]
    fn binary_formats_are_recognised_by_their_first_bytes() {
        let mut tar = vec![b'a'; 257];
        tar.extend_from_slice(b"ustar\0");
        let cases: [(&[u8], &str); 7] = [
            (
                b"PK\x03\x04\x14\0\x06\0[Content_Types].xml ... xl/workbook.xml",
                "Excel workbook",
            ),
            (
                b"PK\x03\x04\x14\0\0\0mimetypeapplication/vnd.oasis.opendocument.spreadsheet",
                "LibreOffice",
            ),
            (b"PK\x03\x04\x14\0\0\0cities.json", "zip"),
            (b"SQLite format 3\0", "SQLite"),
            (b"PAR1\x15\x04", "Parquet"),
            (b"\x31\0\0\0\x07_id\0", "BSON"),
            (&tar, "tar"),
        ];
        for (head, word) in cases {
            let kind = binary(head);
            assert!(
                kind.as_ref().is_some_and(|kind| kind.what.contains(word)),
                "{word}: {kind:?}"
            );
        }
        assert_eq!(binary(b"{\"id\":1}"), None);
        assert!(
            unknown_binary(b"\x82\xa2id\x01").is_some()
                && unknown_binary(b"Z\xfcrich\r\n").is_none()
        );
        assert_eq!(binary(b"ORCID,name\r\n"), None);
    }
}
