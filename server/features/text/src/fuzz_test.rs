//! The fuzz targets of queries, documents and postings.

use calamus_fuzz::Fuzz;
use calamus_proto::v1::TextIndexDefinition;

use crate::analysis::LANGUAGES;
use crate::document::Document;
use crate::search::query::{Condition, Query};
use crate::store::chunk::{Block, Chunk, Header, Writer, key};

/// The last byte of a text chooses the language and the version.
fn definition_for(text: &str, fields: &[&str]) -> (TextIndexDefinition, u32) {
    let choice = text.bytes().last().map_or(0, usize::from);
    let mut definition = TextIndexDefinition::default();
    definition.language = LANGUAGES[choice % LANGUAGES.len()].0.to_owned();
    definition.fields = fields.iter().map(|field| (*field).to_owned()).collect();
    (definition, 1 + (choice / LANGUAGES.len()) as u32 % 2)
}

fn collect_phrases(condition: &Condition, found: &mut Vec<usize>) {
    let parts: Vec<_> = match condition {
        Condition::Phrase(place) => return found.push(*place),
        Condition::Any(alternatives) => alternatives.iter().collect(),
        Condition::All { required, excluded } => {
            assert!(!required.is_empty());
            required.iter().chain(excluded).collect()
        }
    };
    for part in parts {
        collect_phrases(part, found);
    }
}

/// Every text is a query, whose condition names each of its phrases once.
#[test]
fn fuzz_text_query() {
    let samples = [
        r#"St. John's -name:bay* (a OR "b c"*) AND NOT a.b:(x y)"#,
        "+東京都 “İstanbul” -#tag",
    ];
    let fuzz = Fuzz::new(samples).words([" AND ", " OR ", "NOT ", "name:", "IN ", "\\", "*"]);
    fuzz.mutations(300).max_bytes(300).run_on_text(|text| {
        let (definition, version) = definition_for(text, &["name", "a.b"]);
        let query = Query::parse(&definition, version, text).expect("it is short enough");
        let mut named = Vec::new();
        collect_phrases(&query.condition, &mut named);
        named.sort_unstable();
        assert!(named.into_iter().eq(0..query.phrases.len()));
        for phrase in &query.phrases {
            assert!(!phrase.words.is_empty() && phrase.field < Some(2));
        }
        query.flaw.is_none().then_some(())
    });
}

/// The terms of a text are in order, and a search for the same text wants one of them.
#[test]
fn fuzz_text_document() {
    let samples = [
        "The cats' ﬁsh, don’t 3.14 ΟΔΟΣ İı ёлка\u{301} co\u{ad}op",
        "東京都ｶﾞ 한국어 ภาษาไทย العَرَبِيَّة தமிழ்",
    ];
    Fuzz::new(samples).max_bytes(1024).run(|bytes| {
        let text = str::from_utf8(bytes).ok()?;
        let (definition, version) = definition_for(text, &[]);
        let document = Document::parse(&definition, version, bytes).ok()?;
        assert!(document.terms(1).is_sorted_by_key(|(_, position)| position));

        let plain: String = text
            .chars()
            .filter(|c| c.is_alphabetic())
            .take(20)
            .collect();
        let document = Document::parse(&definition, version, plain.as_bytes()).unwrap();
        let query = Query::parse(&definition, version, &format!("\"{plain}\"")).unwrap();
        let is_wanted = query.term_filter();
        let is_found = document.terms(1).any(|(term, _)| is_wanted(term));
        assert_eq!(is_found, document.length() > 0, "{plain}");
        Some(())
    });
}

/// The postings of a stored chunk ascend, and have no more positions than they say.
#[test]
fn fuzz_text_postings() {
    let mut writer = Writer::default();
    writer.push(b"cat\0", 1, 9, [0, 5].into_iter());
    writer.push(b"cat\0", 300, 1, [200].into_iter());
    writer.push(b"dog\0", 2, 4, [3].into_iter());
    Fuzz::new([&writer.finish()[0].blocks]).run(|bytes| {
        let chunk = Chunk {
            key: key(b"dog\0", 2),
            blocks: bytes.to_vec().into(),
        };
        let mut offset = 0;
        while offset < bytes.len() {
            let header = Header::read(bytes, offset)?;
            assert!(header.postings.end > offset);
            offset = header.postings.end;
            let mut block = Block::open(&chunk, header).ok()?;
            assert!(block.term().len() < block.size_bytes());
            loop {
                assert!(block.positions().is_sorted());
                assert!(block.positions().count() as u64 <= block.frequency);
                let number = block.number;
                if !block.advance().ok()? {
                    break;
                }
                assert!(block.number >= number);
            }
        }
        Some(())
    });
}
