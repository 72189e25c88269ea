//! The default output of `calamus journal`: the segments and the state of the journal's end.

use std::io::{self, Write};
use std::path::Path;

use calamus_engine::journal::{SegmentInfo, Survey};
use serde_json::{Value, json};

use crate::table::{self, log_id_json, or_dash};

/// Writes the overview as a table or as one JSON document.
pub fn write(
    out: &mut impl Write,
    journal: &Path,
    found: &Survey,
    as_json: bool,
) -> io::Result<()> {
    if as_json {
        return writeln!(out, "{:#}", document(journal, found));
    }
    let mut segments = table::new(&[
        "segment", "first", "last", "frames", "bytes", "epoch", "header",
    ]);
    for segment in &found.segments {
        let first = or_dash(segment.range.map(|range| range.0));
        let last = or_dash(segment.range.map(|range| range.1));
        let epoch = or_dash(segment.header.as_ref().ok().map(|header| header.epoch));
        let header = segment
            .header
            .as_ref()
            .map_or_else(|what| what.as_str(), |_| "good");
        let frames = segment.frames.to_string();
        let bytes = table::bytes(segment.bytes);
        segments.add_row([
            &segment.number.to_string(),
            &first,
            &last,
            &frames,
            &bytes,
            &epoch,
            header,
        ]);
    }
    writeln!(out, "{segments}")?;
    let bytes: u64 = found.spares.iter().map(|spare| spare.bytes).sum();
    writeln!(
        out,
        "spares: {}, {}",
        found.spares.len(),
        table::bytes(bytes)
    )?;
    writeln!(
        out,
        "frames: {}, the last is {}",
        found.frames,
        or_dash(found.last)
    )?;
    writeln!(out, "end: {}", end(found))?;
    for damage in &found.damage {
        writeln!(out, "DAMAGE {}", damage.error())?;
    }
    if found.frames_behind_damage > 0 {
        writeln!(
            out,
            "after the damage {} frames can be read",
            found.frames_behind_damage
        )?;
    }
    Ok(())
}

/// Describes where the journal ends and how much of it is known to be durable.
fn end(found: &Survey) -> String {
    let end = found.end;
    let attested = found.attested;
    let mut text = format!("position {end}, ");
    if !found.damage.is_empty() {
        text += "where it is damaged";
    } else if attested >= end {
        text += "attested to the end: all of it was durable";
    } else {
        text += &format!(
            "attested to {attested}: the rest belongs to one sync that may not have finished"
        );
    }
    if found.unfinished_bytes > 0 {
        text += &format!(
            "; followed by {} bytes of a group that a crash left unfinished",
            found.unfinished_bytes
        );
    }
    text
}

fn segment(segment: &SegmentInfo) -> Value {
    let header = segment.header.as_ref();
    json!({
        "number": segment.number,
        "file": segment.file.display().to_string(),
        "bytes": segment.bytes,
        "frames": segment.frames,
        "first": segment.range.map(|range| log_id_json(range.0)),
        "last": segment.range.map(|range| log_id_json(range.1)),
        "epoch": header.ok().map(|header| header.epoch),
        "first_group": header.ok().map(|header| header.first_group),
        "previous": header.ok().and_then(|header| header.start.previous).map(log_id_json),
        "bad_header": header.err(),
    })
}

fn document(journal: &Path, found: &Survey) -> Value {
    let spares = found
        .spares
        .iter()
        .map(|it| json!({ "file": it.file.display().to_string(), "bytes": it.bytes }));
    let damage = found.damage.iter().map(|it| {
        json!({
            "file": it.file.display().to_string(),
            "offset": it.offset,
            "index": it.index.0,
            "what": it.what,
        })
    });
    json!({
        "journal": journal.display().to_string(),
        "segments": found.segments.iter().map(segment).collect::<Vec<_>>(),
        "spares": spares.collect::<Vec<_>>(),
        "frames": found.frames,
        "last": found.last.map(log_id_json),
        "end": found.end.0,
        "attested": found.attested.0,
        "unfinished_bytes": found.unfinished_bytes,
        "highest_commit": found.commit.map(|index| index.0),
        "frames_behind_damage": found.frames_behind_damage,
        "damage": damage.collect::<Vec<_>>(),
    })
}
