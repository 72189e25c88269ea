//! What version 2 of the analysis knows about scripts and spellings, beyond Unicode's annex 29.

use unicode_segmentation::UnicodeSegmentation;

/// Stands as a word between two Korean words, so that 학교 does not find "대학 교수".
const KOREAN_SPACE: &str = " ";
/// The digit 0 of Arabic, Persian, nine scripts of India, Thai, Lao, Tibetan, Myanmar and Khmer.
const ZEROS: [u32; 16] = [
    0x660, 0x6f0, 0x966, 0x9e6, 0xa66, 0xae6, 0xb66, 0xbe6, 0xc66, 0xce6, 0xd66, 0xe50, 0xed0,
    0xf20, 0x1040, 0x17e0,
];

/// Splits the words of version 1 further.
pub fn split<'a>(words: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut parts: Vec<&str> = Vec::new();
    for word in words {
        if word.is_ascii() {
            parts.push(word);
            continue;
        }
        if word.starts_with(is_hangul)
            && parts.last().is_some_and(|last| last.starts_with(is_hangul))
        {
            parts.push(KOREAN_SPACE);
        }
        let is_number = word.starts_with(char::is_numeric);
        let is_separator = |letter| match letter {
            // The wide forms of the usual separators, and the marks in Hebrew abbreviations.
            '＇' | '：' | '＿' | '"' | '\u{5f3}' | '\u{5f4}' => true,
            '．' => !is_number,
            _ => false,
        };
        for piece in word.split(is_separator) {
            split_syllables(piece, &mut parts);
        }
    }
    parts
}

/// Katakana joins words into compounds, and Korean joins particles to them. Only a dictionary could
/// tell where. So each syllable is a word, as in Chinese, and a query finds them as a phrase.
fn split_syllables<'a>(mut word: &'a str, parts: &mut Vec<&'a str>) {
    while let Some(start) = word.find(stands_alone) {
        let (before, rest) = word.split_at(start);
        let syllable = rest.graphemes(true).next().unwrap_or(rest);
        parts.extend(
            [before, syllable]
                .into_iter()
                .filter(|part| !part.is_empty()),
        );
        word = &rest[syllable.len()..];
    }
    if !word.is_empty() {
        parts.push(word);
    }
}

fn is_hangul(letter: char) -> bool {
    matches!(letter, '\u{1100}'..='\u{11ff}' | '\u{3131}'..='\u{318e}' | '\u{ac00}'..='\u{d7fb}')
}

fn stands_alone(letter: char) -> bool {
    match letter {
        // Katakana, also of half width.
        '\u{30a1}'..='\u{30ff}' | '\u{31f0}'..='\u{31ff}' | '\u{ff66}'..='\u{ff9d}' => true,
        // The mark that repeats a kanji, Bopomofo, and Yi.
        '々' | '\u{3105}'..='\u{312f}' | '\u{a000}'..='\u{a48c}' => true,
        _ => is_hangul(letter),
    }
}

/// Whether it is one common character of Chinese, Japanese or Korean. No analysis changes those.
pub fn is_plain_syllable(word: &str) -> bool {
    matches!(
        word.parse(),
        Ok('ぁ'..='ゖ' | 'ァ'..='ヺ' | '\u{4e00}'..='\u{9fff}' | '가'..='힣')
    )
}

/// The one letter for those that keyboards and habits exchange, as the stemmers know it. `None` for
/// one that only selects the shape of a kanji.
pub fn unify(letter: char) -> Option<char> {
    match letter {
        'ё' => Some('е'),
        // Romanian: a comma below becomes a cedilla.
        '\u{219}' => Some('\u{15f}'),
        '\u{21b}' => Some('\u{163}'),
        // The Persian kaf and yeh, and the alef with a wasla.
        '\u{6a9}' => Some('\u{643}'),
        '\u{6cc}' => Some('\u{64a}'),
        '\u{671}' => Some('\u{627}'),
        '\u{e0100}'..='\u{e01ef}' => None,
        '\u{660}'..='\u{17e9}' => Some(ascii_digit(letter).unwrap_or(letter)),
        _ => Some(letter),
    }
}

fn ascii_digit(letter: char) -> Option<char> {
    let digit_after = |zero| char::from_digit(u32::from(letter).checked_sub(zero)?, 10);
    ZEROS.into_iter().find_map(digit_after)
}

/// Arabic is often typed with or without the dots of a last letter. The stemmer needs them, so they
/// go after it, like accents.
pub fn without_dots(letter: char) -> char {
    match letter {
        '\u{629}' => '\u{647}',
        '\u{649}' => '\u{64a}',
        _ => letter,
    }
}
