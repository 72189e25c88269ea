//! The stored bytes: what they are, and what happens if they are wrong.

use std::time::Duration;

use calamus_client::Op;
use calamus_indexing::Kind;
use calamus_replication::layer::LayerError;
use prost::Message;
use rand::prelude::*;

use crate::document::Document;
use crate::kind::Text;
use crate::rig_test::{Leader, definition, query, seeded};
use crate::store::{self, Agenda, KEYS, Merge, PARTS, PostingSegment};
use crate::upkeep;

type Entry = (&'static str, Vec<u8>, Vec<u8>);

/// The document `x` is folded, and `y` is in the tail.
fn small_index() -> Leader {
    let mut leader = Leader::with_index(&["a", "b"], "english");
    leader
        .put("x", r#"{"a": ["Cats", "é"], "b": "cat"}"#)
        .unwrap();
    leader.settle(1);
    leader.put("y", r#"{"b": "Cats"}"#).unwrap();
    leader
}

fn entries(leader: &Leader) -> Vec<Entry> {
    let state = leader.rig.read();
    let mut entries = Vec::new();
    for part in [""].iter().chain(PARTS) {
        let mut cursor = store::cursor(&state, &leader.index(), part).unwrap();
        while cursor.next().unwrap() {
            entries.push((
                *part,
                cursor.key().to_vec(),
                cursor.value().to_vec().unwrap(),
            ));
        }
    }
    entries
}

fn plant(leader: &mut Leader, (part, key, value): Entry) {
    leader
        .as_layer(move |txn, index| txn.put(&index.part(part), &key, &value))
        .unwrap();
}

#[test]
fn other_libraries_of_the_analysis_need_another_version() {
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../Cargo.toml");
    let manifest = std::fs::read_to_string(manifest).unwrap();
    let pins = [
        r#"rust-stemmers = "=1.2.0""#,
        r#"unicode-normalization = "=0.1.26""#,
        r#"unicode-segmentation = "=1.13.3""#,
    ];
    assert_eq!(Text::VERSION, 2);
    for pin in pins {
        assert!(
            manifest.contains(pin),
            "without {pin}, raise `Text::VERSION`"
        );
    }
}

#[test]
fn the_terms_of_each_version() {
    // A bar ends a stem, and a slash ends a whole form.
    let golden = [
        ("", "ｶﾞﾑ USBハブ", ["ガム|usb|ハブ|", "ガ|ム|usb|ハ|ブ|"]),
        ("", "내일 3시에", ["내일|3시에|", "내|일|3|시|에|"]),
        ("", "새 집", ["새|집|", "새| |집|"]),
        ("", "a：b ۱۲", ["a:b|۱۲|", "a|b|12|"]),
        ("russian", "мёда", ["меда|", "меда/мед|"]),
    ];
    for (language, text, terms) in golden {
        for (version, terms) in (1..).zip(terms) {
            let document = Document::parse(&definition(&[], language), version, text.as_bytes());
            let expected = terms.replace('|', "\0").replace('/', "\x01") + "\x02\x03";
            assert_eq!(String::from_utf8(document.unwrap().0).unwrap(), expected);
        }
    }
}

#[test]
fn the_bytes_of_the_trees() {
    let one = 1_u64.to_be_bytes();
    let two = 2_u64.to_be_bytes();
    let blocks: [&[u8]; _] = [
        b"\x04cat\x00\x01\x04\x01\x03\x01\x12",
        b"\x05cats\x01\x01\x03\x01\x03\x00",
        b"\x02e\x00\x01\x03\x01\x03\x08",
    ];
    let golden: [(&str, &[u8], &[u8]); _] = [
        ("", b"agenda", b"\x08\x01"),
        ("", b"totals", b"\x08\x02\x10\x04\x18\x24\x20\xe8\x07"),
        (".keys", b"x", b"\x08\x01\x10\x03"),
        (".keys", b"y", b"\x08\x02\x10\x01"),
        (".numbers", &one, b"x"),
        (".numbers", &two, b"y"),
        (".tail", &two, b"\x03cats\x01cat\x00\x02\x03"),
        (".segments", &one, b"\x08\x01\x18\x01\x20\x1e\x28\x01"),
        (".live", &[0; 8], &[&[2][..], &[0; 63]].concat()),
        (
            ".postings0",
            &[&one[..], b"e\0", &one].concat(),
            &blocks.concat(),
        ),
    ];
    let golden = golden.map(|(part, key, value)| (part, key.to_vec(), value.to_vec()));
    assert_eq!(entries(&small_index()), golden);

    let merge = Merge {
        first_input: 2,
        output: PostingSegment {
            lane: 3,
            dead: 4,
            ..PostingSegment::default()
        },
        next_term: b"e\0".to_vec(),
        next_number: 5,
    };
    let agenda = Agenda {
        last_segment_id: 1,
        merges: vec![merge],
        retired: vec![PostingSegment::default()],
    };
    let golden = b"\x08\x01\x12\x0e\x08\x02\x12\x04\x10\x03\x30\x04\x1a\x02e\0\x20\x05\x1a\x00";
    assert_eq!(agenda.encode_to_vec(), golden);
}

#[test]
fn the_check_finds_any_lost_entry_any_wrong_byte_of_a_chunk_and_a_surplus_document() {
    let mut leader = small_index();
    let all = entries(&leader);
    for entry in &all {
        let (part, key, _) = entry.clone();
        leader
            .as_layer(move |txn, index| txn.delete(&index.part(part), &key).map(drop))
            .unwrap();
        assert_ne!(leader.faults(), "", "{entry:?}");
        plant(&mut leader, entry.clone());
    }
    let (part, key, chunk) = all.last().unwrap().clone();
    for place in 0..chunk.len() {
        let mut wrong = chunk.clone();
        wrong[place] ^= 2;
        plant(&mut leader, (part, key.clone(), wrong));
        assert_ne!(leader.faults(), "", "byte {place}");
    }
    plant(&mut leader, (part, key, chunk));
    assert_eq!(leader.faults(), "");
    plant(&mut leader, (KEYS, b"z".to_vec(), Vec::new()));
    assert!(leader.faults().contains("surplus documents: 1"));
}

#[test]
#[ignore = "long"]
fn no_stored_bytes_cause_a_panic() {
    const LARGEST_VARINT: [u8; 10] = [255, 255, 255, 255, 255, 255, 255, 255, 255, 1];
    let mut random = seeded();
    let mut leader = small_index();
    leader.put("z", r#"{"a": "cats e cat"}"#).unwrap();
    leader.settle(1);
    leader
        .run([Op::delete("t", "y"), Op::put("t", "w", r#"{"a": "e"}"#)])
        .unwrap();
    leader
        .as_layer(|txn, index| upkeep::step(txn, index, 1).map(drop))
        .unwrap();
    leader.rig.now += Duration::from_secs(1);

    for entry in entries(&leader).into_iter().cycle().take(600) {
        let (part, key, mut value) = entry.clone();
        let place = random.random_range(0..value.len());
        match random.random_range(0..4) {
            0 => value.truncate(place),
            1 => random.fill(&mut value[place..]),
            2 => value[place] = random.random_range(0..8),
            _ => drop(value.splice(place..=place, LARGEST_VARINT)),
        }
        plant(&mut leader, (part, key, value));
        let _ = leader.search(&query("cat OR \"cat e\" OR b:c*"));
        leader.faults();
        let undone = leader.as_layer(|txn, index| {
            upkeep::step(txn, index, 1000)?;
            txn.put("t", b"x", b"{}")?;
            Err(LayerError::refused("undo"))
        });
        assert_ne!(undone.unwrap_err().reason, "layer_panicked");
        plant(&mut leader, entry);
    }
}
