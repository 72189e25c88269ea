//! What people type, and what it finds.

use rand::prelude::*;

use crate::analysis::LANGUAGES;
use crate::document::Document;
use crate::rig_test::{Leader, definition, keys, query, seeded};
use crate::search::query::Query;

fn parse(text: &str) -> Result<Query, String> {
    Query::parse(&definition(&["name", "home town", "dc:title"], ""), text)
}

/// Each query must find its own text and no other, before and after the fold.
fn assert_finds(language: &str, cases: &[(&str, &[&str])]) {
    let mut leader = Leader::with_index(&[], language);
    for (text, _) in cases {
        leader.put(text, text).unwrap();
    }
    for seconds in [0, 1] {
        leader.settle(seconds);
        for (text, queries) in cases {
            for typed in queries.iter().chain([text]) {
                assert_eq!(
                    keys(&leader.search(&query(typed)).unwrap()),
                    [*text],
                    "{typed}"
                );
            }
        }
    }
}

#[test]
fn case_accents_and_punctuation_do_not_matter() {
    assert_finds(
        "",
        &[
            (
                "São Paulo",
                &["sao paulo", "SA\u{303}O", "“sao pau”*", "ｐａｕｌｏ"],
            ),
            ("St. John’s", &["St. John's", "john", "st.john"]),
            ("Saint-Denis", &["\"saint denis\"", "Saint-De*"]),
            ("Denis, a saint", &["denis -saint-denis"]),
            ("Gießen (Lahn) - Łódź & Tromsø", &["giessen lodz tromso"]),
            ("İstanbul: Kadıköy!", &["istanbul kadikoy"]),
            ("ΒΌΛΟΣ", &["βολος"]),
            ("東京都", &["東京"]),
            ("京東", &[]),
            ("서울특별시", &["서울*"]),
            ("दिल", &[]),
            ("दाल", &[]),
            ("شَهر", &["شهر"]),
            ("IN 3.14 at 12:30 https://example.com/a_b", &["example"]),
        ],
    );
}

#[test]
fn stems_match_and_every_prefix_of_a_word_finds_it() {
    assert_finds(
        "english",
        &[
            ("running", &["runs", "ru*", "runni*", "running*", "runs*"]),
            ("happy", &["happiness", "happy*"]),
            ("dying", &["dy*", "died"]),
            ("cafés", &["cafe"]),
        ],
    );
    assert_finds(
        "spanish",
        &[("información", &["informaciones", "informacion"])],
    );
    assert_finds("russian", &[("Красный", &["красная"])]);
}

#[test]
fn spellings_of_a_query_mean_the_same() {
    let pairs = [
        ("a b OR c d", "(a AND b) OR (c AND d)"),
        ("a AND b c AND d", "a b c d"),
        ("+a -b", "a AND NOT b"),
        ("a\tOR\u{3000}(b)", "a OR b"),
        ("name: (a OR home town:b)", "name:a OR home town:b"),
        ("a -dc:title:b", "a NOT (dc:title:b)"),
        ("\"a b*\"", "a-b*"),
    ];
    for (one, other) in pairs {
        assert_eq!(parse(one).unwrap(), parse(other).unwrap(), "{one}");
    }
}

#[test]
fn what_is_not_executed_is_refused() {
    let cases: [(&str, &str); _] = [
        (" - ", "no words"),
        ("(a", "incomplete"),
        ("a)", "incomplete"),
        ("OR a", "incomplete"),
        ("a ()", "incomplete"),
        ("\"a", "open quote"),
        ("NOT a", "only excludes"),
        ("a OR -b", "only excludes"),
        ("nmae:a", "\"nmae\""),
        ("a^2", "boosts"),
        ("\"a b\"~2", "fuzzy"),
        ("name:[a TO b]", "ranges"),
        ("+ *", "star"),
        ("a*b", "star"),
        (&"(".repeat(1000), "levels"),
        (&"NOT ".repeat(200), "twice"),
        (&"a ".repeat(65), "64 words"),
        (&"a".repeat(1025), "1024 bytes"),
    ];
    for (text, part) in cases {
        let error = parse(text).unwrap_err();
        assert!(
            error.starts_with("the `query`") && error.contains(part),
            "{text}: {error}"
        );
    }
}

#[test]
fn no_query_panics() {
    let pieces =
        "a|b |é|1| | |\n|(|)|\"|'|\\|*|-|+|:|name:| AND | OR |NOT |IN |[|^|\0|\u{345}|\u{a0}|ʼ|ﷺ|”";
    let pieces: Vec<_> = pieces.split('|').collect();
    let mut random = seeded();
    let mut leader = Leader::with_index(&["name"], "french");
    leader.put("k", r#"{"name": "a b e 1"}"#).unwrap();
    let mut answered = 0;
    for _ in 0..10_000 {
        let count = random.random_range(1..10);
        let text: String = (0..count)
            .map(|_| *pieces.choose(&mut random).unwrap())
            .collect();
        match leader.search(&query(&text)) {
            Ok(_) => answered += 1,
            Err(error) => assert_eq!(error.reason, "bad_query", "{text:?}"),
        }
    }
    assert!(answered > 500);
}

#[test]
fn any_text_has_only_terms_that_a_query_of_it_looks_for() {
    let alphabets = [
        '\0'..'\u{180}',
        'a'..'{',
        'а'..'я',
        'ء'..'ْ',
        'அ'..'்',
        '\0'..'\u{ffff}',
    ];
    let mut random = seeded();
    for (language, _) in LANGUAGES {
        let definition = definition(&[], language);
        for alphabet in alphabets.iter().cycle().take(120) {
            let count = random.random_range(1..12);
            let text: String = (0..count)
                .map(|_| random.random_range(alphabet.clone()))
                .collect();
            let text = format!("a {}", text.replace(['"', '“', '”', '„'], ""));
            let document = Document::parse(&definition, text.as_bytes()).unwrap();
            let query = Query::parse(&definition, &format!("\"{text}\"")).unwrap();
            let is_wanted = query.term_filter();
            assert_eq!(
                document.length(),
                query.phrases[0].words.len() as u64,
                "{text:?}"
            );
            let mut stems = document.terms(1).filter(|(term, _)| term.ends_with(&[0]));
            assert!(stems.all(|(term, _)| is_wanted(term)), "{text:?}");
        }
    }
}
