//! Splits a text into words, and reduces each word to its terms.
//!
//! A *term* is a word in lower case and without accents, followed by [`STEM`] or [`WHOLE`]. So no
//! term begins with another. Each word gives its stem. If the stemmer changes it, it also gives its
//! whole form, by which `runni*` finds "running".
//!
//! Indexes store these terms. Any change of them needs a new [`VERSION`](calamus_indexing::Kind::VERSION).
//! Version 2 adds the rules of [`scripts`], and gives the stemmers no soft hyphens or marks of stress.

use std::collections::HashMap;
use std::panic::catch_unwind;
use std::sync::{LazyLock, Mutex};

use calamus_replication::leader::execute::text::key_text;
use rust_stemmers::{Algorithm, Stemmer};
use unicode_normalization::UnicodeNormalization;
use unicode_segmentation::UnicodeSegmentation;

use crate::scripts;

/// The last byte of a stem. Without a language, each word is its own stem.
pub const STEM: u8 = 0;
/// The last byte of a word that differs from its stem.
pub const WHOLE: u8 = 1;

/// A longer word is cut.
const MAX_WORD_BYTES: usize = 128;
const MAX_CACHED_WORDS: usize = 50_000;
const MAX_CACHED_WORD_BYTES: usize = 24;

/// Greek is left out, because its stemmer panics on real words.
pub const LANGUAGES: [(&str, Algorithm); 17] = [
    ("arabic", Algorithm::Arabic),
    ("danish", Algorithm::Danish),
    ("dutch", Algorithm::Dutch),
    ("english", Algorithm::English),
    ("finnish", Algorithm::Finnish),
    ("french", Algorithm::French),
    ("german", Algorithm::German),
    ("hungarian", Algorithm::Hungarian),
    ("italian", Algorithm::Italian),
    ("norwegian", Algorithm::Norwegian),
    ("portuguese", Algorithm::Portuguese),
    ("romanian", Algorithm::Romanian),
    ("russian", Algorithm::Russian),
    ("spanish", Algorithm::Spanish),
    ("swedish", Algorithm::Swedish),
    ("tamil", Algorithm::Tamil),
    ("turkish", Algorithm::Turkish),
];

/// The terms of recent words, by analysis and word. Most words of a text are common ones.
type Cache = HashMap<Box<[u8]>, Box<[u8]>>;
static CACHE: LazyLock<Mutex<Cache>> = LazyLock::new(Mutex::default);

/// The words of a text, by Unicode's annex 29. That keeps "d'Ivoire" and "example.com" whole. They are
/// split here, so that their parts can be found.
fn unicode_words(text: &str) -> impl Iterator<Item = &str> {
    let parts = text.unicode_words().flat_map(|word| {
        let is_number = word.starts_with(|letter: char| letter.is_ascii_digit());
        word.split(move |letter| match letter {
            '\'' | '‘' | '’' | 'ʻ' | 'ʼ' | ':' | '_' | ' ' | '\u{202f}' => true,
            '.' => !is_number,
            _ => false,
        })
    });
    parts.filter(|part| !part.chars().all(is_ignored))
}

/// Whether a text is more than punctuation.
pub fn has_words(text: &str) -> bool {
    unicode_words(text).next().is_some()
}

fn lower_case(word: &str) -> String {
    let word = &word[..word.floor_char_boundary(MAX_WORD_BYTES)];
    if word.is_ascii() {
        return word.to_ascii_lowercase();
    }
    word.nfkc().flat_map(char::to_lowercase).collect()
}

fn without_accents(word: String) -> String {
    if word.is_ascii() && word.len() <= MAX_WORD_BYTES {
        return word;
    }
    let mut bare = String::new();
    for letter in word.nfd().filter(|letter| !is_ignored(*letter)).nfc() {
        // Unicode does not decompose these.
        match letter {
            'ß' => bare.push_str("ss"),
            'æ' => bare.push_str("ae"),
            'œ' => bare.push_str("oe"),
            'þ' => bare.push_str("th"),
            'đ' | 'ð' => bare.push('d'),
            'ħ' => bare.push('h'),
            'ı' => bare.push('i'),
            'ł' => bare.push('l'),
            'ø' => bare.push('o'),
            'ς' => bare.push('σ'),
            _ => bare.push(letter),
        }
    }
    bare.truncate(bare.floor_char_boundary(MAX_WORD_BYTES));
    bare
}

/// Other marks stay, because they are the vowels of scripts such as Devanagari.
fn is_ignored(letter: char) -> bool {
    match letter {
        // Accents, and the optional vowels of Hebrew and Arabic.
        '\u{300}'..='\u{36f}' | '\u{591}'..='\u{5c7}' | '\u{64b}'..='\u{65f}' | '\u{670}' => true,
        // Controls, and hints for line breaks, direction and shape.
        '\0'..='\u{1f}' | '\u{ad}' | '\u{640}' | '\u{200b}'..='\u{200f}' => true,
        '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' => true,
        '\u{fe00}'..='\u{fe0f}' | '\u{feff}' => true,
        _ => false,
    }
}

fn term(word: &str, last_byte: u8) -> Vec<u8> {
    [word.as_bytes(), &[last_byte]].concat()
}

/// How an index finds its terms.
#[derive(Clone, Copy)]
pub struct Analysis {
    version: u32,
    stemmer: Option<Algorithm>,
}

impl Analysis {
    /// An empty language has no stemmer. The error lists the known ones.
    pub fn new(version: u32, language: &str) -> Result<Analysis, String> {
        let found = LANGUAGES.iter().find(|(known, _)| *known == language);
        let stemmer = found.map(|(_, algorithm)| *algorithm);
        if stemmer.is_some() || language.is_empty() {
            return Ok(Analysis { version, stemmer });
        }
        let name = key_text(language.as_bytes());
        let known = LANGUAGES.map(|(known, _)| known).join(", ");
        Err(format!(
            "the `language` {name} has no stemmer; leave it out, or give one of {known}"
        ))
    }

    pub fn words(self, text: &str) -> Vec<&str> {
        if self.version == 1 || text.is_ascii() {
            return unicode_words(text).collect();
        }
        let mut words = scripts::split(unicode_words(text));
        words.retain(|word| !word.chars().all(is_ignored));
        words
    }

    /// A word in lower case and without accents.
    pub fn plain(self, word: &str) -> String {
        self.bare(self.usual_spelling(word))
    }

    /// A word in lower case, as a stemmer expects it.
    fn usual_spelling(self, word: &str) -> String {
        // The Turkish stemmer goes by the vowels, and the small form of its `I` has no dot.
        let word = if self.version > 1 && self.stemmer == Some(Algorithm::Turkish) {
            lower_case(&word.nfc().collect::<String>().replace('I', "ı"))
        } else {
            lower_case(word)
        };
        if self.version == 1 || word.is_ascii() {
            return word;
        }
        let letters = word.chars().filter(|letter| !is_ignored(*letter));
        letters.filter_map(scripts::unify).collect()
    }

    fn bare(self, word: String) -> String {
        let word = without_accents(word);
        if self.version == 1 || word.is_ascii() {
            return word;
        }
        word.chars().map(scripts::without_dots).collect()
    }

    /// Appends the terms of a text. A whole form comes before its stem.
    pub fn append_terms(self, text: &str, terms: &mut Vec<u8>) {
        let (Some(algorithm), Ok(mut cache)) = (self.stemmer, CACHE.try_lock()) else {
            for word in self.words(text) {
                self.append_word(word, terms);
            }
            return;
        };
        let mut key = Vec::with_capacity(2 + MAX_CACHED_WORD_BYTES);
        for word in self.words(text) {
            key.clear();
            key.extend([self.version as u8, algorithm as u8]);
            key.extend_from_slice(word.as_bytes());
            if let Some(known) = cache.get(&key[..]) {
                terms.extend_from_slice(known);
                continue;
            }
            let start = terms.len();
            self.append_word(word, terms);
            if cache.len() == MAX_CACHED_WORDS {
                cache.clear();
            }
            if word.len() <= MAX_CACHED_WORD_BYTES {
                cache.insert(key[..].into(), terms[start..].into());
            }
        }
    }

    fn append_word(self, word: &str, terms: &mut Vec<u8>) {
        if scripts::is_plain_syllable(word) {
            terms.extend_from_slice(word.as_bytes());
            terms.push(STEM);
            return;
        }
        let whole = self.plain(word);
        terms.extend_from_slice(whole.as_bytes());
        if let Some(stem) = self.stem(word)
            && stem != whole
        {
            terms.push(WHOLE);
            terms.extend_from_slice(stem.as_bytes());
        }
        terms.push(STEM);
    }

    /// The terms that a word of a query matches.
    pub fn terms_to_find(self, word: &str) -> Vec<Vec<u8>> {
        let whole = self.plain(word);
        let Some(stem) = self.stem(word) else {
            return vec![term(&whole, STEM)];
        };
        let mut terms = vec![term(&stem, STEM)];
        // The same word with other accents may have another stem, and must be found too.
        if self.stems_need_accents() {
            terms.extend([term(&whole, STEM), term(&whole, WHOLE)]);
            terms.dedup();
        }
        terms
    }

    fn stems_need_accents(self) -> bool {
        self.stemmer != Some(Algorithm::English)
    }

    fn stem(self, word: &str) -> Option<String> {
        let stemmer = Stemmer::create(self.stemmer?);
        let mut word = self.usual_spelling(word);
        if !self.stems_need_accents() {
            word = without_accents(word);
        }
        // A word on which a stemmer panics must not stop a build. It stays whole.
        let stem = catch_unwind(|| stemmer.stem(&word).into_owned()).unwrap_or_default();
        Some(self.bare(if stem.is_empty() { word } else { stem }))
    }
}
