//! `tests/prometheus/patterns.py` compares many more patterns with Prometheus itself.

use rand::prelude::*;

use super::Dialect::{Prometheus2, Prometheus3, Rust};
use super::*;

fn compile(dialect: Dialect, text: &str) -> Result<Pattern, String> {
    Compiler::new(dialect, 1).compile(text)
}

fn matches(dialect: Dialect, text: &str, value: &str) -> bool {
    compile(dialect, text)
        .unwrap()
        .matches(value, &mut Budget(0))
        .unwrap()
}

fn random_text(random: &mut StdRng, length: usize) -> String {
    (0..length)
        .map(|_| random.random_range('a'..='p'))
        .collect()
}

#[test]
fn prometheus_gets_the_dialect_of_go() {
    for (text, matching, other) in [
        ("/api/{id}", "/api/{id}", "/api/"),
        ("a{,2}b{01}c{2}", "a{,2}b{01}cc", "abcc"),
        (r"\<none\>", "<none>", "none"),
        ("[^[][]a]", "x]", "[]"),
        ("[a&&b~~c]+", "a&~", "d"),
        (r"[+--][\d-z]", ",-", ",a"),
        (r"caf\b.*", "café", "cafe"),
        (r"\Qa.\E+\Q(", "a..(", "a.a.("),
        (r"\p{^L}\P{^Greek}\p{Zl}", "1α\u{2028}", "1a\u{2028}"),
        (r"\101\0\x42\x{e9}", "A\0Bé", "101"),
        (r"\w+\s", "Oslo ", "Tromsø "),
        (r"(?i)[[:^lower:]]\w", "1\u{212a}", "Ak"),
        ("(a(?i)b|c)d", "Cd", "CD"),
        (r"(?m)a$\n^b", "a\nb", "a\nb\n"),
        (r"(?P<1>a)(?)|\x{d800}", "a", ""),
    ] {
        assert!(matches(Prometheus3, text, matching), "{text}");
        assert!(!matches(Prometheus3, text, other), "{text}");
    }
    assert!(matches(Prometheus3, ".", "\n"));
    assert!(!matches(Prometheus2, ".", "\n"));

    let invalid = r"a** * a{1001} (a{40}){40} a{2,1} \1 \é \xg0 \ (?x) (?i-) ( a)|(b [] [b-a] [[:no:]] \p{No!}";
    for text in invalid.split(' ') {
        assert!(compile(Prometheus3, text).is_err(), "{text}");
    }
}

#[test]
fn other_callers_get_unicode() {
    assert!(matches(Rust, r"\b\w+\b", "Tromsø"));
    assert!(!matches(Rust, r"caf\b.*", "café"));
    assert!(matches(Rust, "a|ab", "ab"));
}

#[test]
fn a_pattern_that_is_costly_to_compile_is_refused() {
    for dialect in [Rust, Prometheus3] {
        for text in [
            "(".repeat(30_000),
            format!("a{}", "(?i)*".repeat(10_000)),
            r"\pL".repeat(20_000),
            r"(?i)\p{Any}".repeat(40),
        ] {
            assert!(compile(dialect, &text).is_err(), "{text:.20}");
        }
    }
}

#[test]
fn many_alternatives_cost_little_for_each_value() {
    let mut random = StdRng::seed_from_u64(1);
    let pod = |_| {
        format!(
            "shop-checkout-payment-gateway-{}",
            random_text(&mut random, 18)
        )
    };
    let pods: Vec<String> = (0..16_000).map(pod).collect();
    // Other patterns of the selection take only the memory that they need.
    let mut compiler = Compiler::new(Prometheus3, 8);
    let mut pattern = compiler.compile(&pods[..400].join("|")).unwrap();
    let mut budget = Budget::PAGE;
    let found = pods
        .iter()
        .filter(|pod| pattern.matches(pod, &mut budget).unwrap());
    assert_eq!(found.count(), 400);
    assert!(!budget.is_spent());
}

#[test]
fn a_short_pattern_pays_for_its_many_states() {
    let value = random_text(&mut StdRng::seed_from_u64(1), 16_000);
    let mut pattern = Compiler::new(Rust, 32)
        .compile(".*[a-o][a-p]{900}z")
        .unwrap();
    let mut budget = Budget(500);
    assert_eq!(pattern.matches(&value[..1_000], &mut budget), Ok(false));
    assert!(budget.is_spent());
    assert_eq!(pattern.matches(&value, &mut budget), Err(TOO_SLOW));
}

/// Whether the text avoids all that Go and the crate `regex` read differently.
fn is_in_both_dialects(text: &str) -> bool {
    let is_plain = |c: char| "aAcCi123.*+?|()[]^$-{},:\\dDwW".contains(c);
    let odd_escapes = [r"\a", r"\A", r"\1", r"\2", r"\3", "--"];
    text.chars().all(is_plain)
        && text.matches('[').count() <= 1
        && !odd_escapes.iter().any(|odd| text.contains(odd))
}

/// The parts are a pattern and a label. The reference is the parser of the crate `regex`.
#[test]
fn fuzz_label_pattern() {
    let samples = [
        r"(?i:a|c1)+?[^a-c\d]{1,3}\w*.$<|>AC1-x_",
        r"^(?P<n>\x{41}\101\Q.*\E|\b[[:^alpha:]\pL-]{2,})(?ms-U)\P{^Greek}\z<|>AA.*α",
    ];
    let fuzz = calamus_fuzz::Fuzz::new(samples).words(["(?", "{1000}", r"\p", "[:"]);
    let fuzz = fuzz.memory_bytes(16 * MAX_REGEX_BYTES).max_bytes(2048);
    fuzz.mutations(200).run_on_text(|input| {
        let [text, label] = calamus_fuzz::split_text(input).try_into().ok()?;
        let [of_go, of_rust] = [Prometheus3, Rust].map(|dialect| {
            let mut pattern = compile(dialect, text).ok()?;
            pattern.matches(label, &mut Budget(0)).ok()
        });
        if is_in_both_dialects(text) && label.is_ascii() && of_rust.is_some() {
            assert!(of_go.is_none() || of_go == of_rust);
        }
        of_go.map(drop)
    });
}
