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
