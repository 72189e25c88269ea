//! What people type, and what it finds.

use calamus_client::{Op, TextQuery};
use rand::prelude::*;

use crate::analysis::LANGUAGES;
use crate::document::Document;
use crate::rig_test::{Leader, definition, keys, query, seeded};
use crate::search::query::Query;

fn parse(text: &str) -> Result<Query, String> {
    Query::parse(&definition(&["name", "home town", "dc:title"], ""), 2, text)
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
fn what_is_not_executed_is_named() {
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
    ];
    for (text, part) in cases {
        let flaw = parse(text).unwrap().flaw.unwrap();
        assert!(flaw.contains(part), "{text}: {flaw}");
    }
    assert_eq!(parse(&"a ".repeat(512)).unwrap().flaw, None);
    assert!(parse(&"a".repeat(1025)).unwrap_err().contains("1024 bytes"));
}

#[test]
fn a_text_that_breaks_the_syntax_finds_its_words() {
    assert_finds(
        "",
        &[
            (
                "27\" monitor, black",
                &["27\" moni*", "\"black monitor", "monitor AND"],
            ),
            (
                "[Used] desk lamp",
                &["[used]lamp", "(lamp", "lamp :)", "*lamp*"],
            ),
            ("Re:Zero", &["zero^", "<zero>"]),
            ("NOT tested", &[]),
            ("Portland OR", &["OR"]),
            ("-5 ~ 4*6 | {cm}", &["-5"]),
        ],
    );
    let mut leader = Leader::with_index(&[], "");
    leader.put("k", "wren").unwrap();
    for (text, total) in [("", 0), (" ?! ", 0), ("*", 0), ("🙂", 0), ("(wren", 1)] {
        let found = leader.search(&query(text)).unwrap();
        assert_eq!(found.total, total, "{text}");
        assert!(found.warnings[0].contains("plain words"), "{text}");
    }
}

#[test]
fn a_plain_query_has_no_operators() {
    let mut leader = Leader::with_index(&[], "");
    let title = "DO NOT DISTURB “sign” -20%";
    leader.put("k", title).unwrap();
    for (query, total) in [(TextQuery::new(title), 0), (TextQuery::plain(title), 1)] {
        let found = leader.run([Op::search_text("t", "i", query)]).unwrap();
        assert_eq!((found.total, found.warnings.len()), (total, 0));
    }
}

#[test]
fn words_are_found_inside_compounds_and_in_any_usual_spelling() {
    assert_finds(
        "",
        &[
            (
                "完全防水ワイヤレスイヤホン",
                &["イヤホン", "ワイヤレス", "ｲﾔﾎﾝ"],
            ),
            (
                "ﾃﾞｼﾞﾀﾙｶﾒﾗｹｰｽ",
                &["デジタル", "カメラ", "ケース", "テ\u{3099}ジ*"],
            ),
            (
                "내일 학교에서 만나요",
                &["학교", "\"내일 학교\"", "\u{1112}\u{1161}\u{11a8}교"],
            ),
            ("대학 교수", &[]),
            ("iPhone을", &["iphone"]),
            ("Ｔｙｐｅ：ＵＳＢ", &["usb"]),
            ("葛\u{e0100}飾", &["葛飾"]),
            ("کتاب ۱۴۰۲", &["كتاب", "1402", "١٤٠٢"]),
            ("مدرسة", &["مدرسه"]),
            ("צה\"ל", &["צה״ל"]),
        ],
    );
    assert_finds(
        "russian",
        &[
            ("чёрная", &["чёрный", "черный"]),
            ("мёда", &["МЁД"]),
            ("рука\u{301}ми", &["рука"]),
        ],
    );
    assert_finds(
        "romanian",
        &[("lipsește", &["lipsesc", "lipseşte", "lipseste"])],
    );
    assert_finds("german", &[("Zei\u{ad}tun\u{ad}gen", &["zeitung"])]);
    assert_finds("turkish", &[("KİTAPLARI", &["kitap", "kitaplari"])]);
}

#[test]
fn no_query_fails() {
    let pieces = "a|b |é|1| | |\n|(|)|\"|'|\\|*|-|+|:|name:| AND | OR |NOT |IN |[|^|\0|\u{345}|\u{a0}|ʼ|ﷺ|ｶ|ﾞ|학|”";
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
        let found = leader.search(&query(&text)).expect(&text);
        answered += u32::from(found.warnings.is_empty());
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
            let document = Document::parse(&definition, 2, text.as_bytes()).unwrap();
            let query = Query::parse(&definition, 2, &format!("\"{text}\"")).unwrap();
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
