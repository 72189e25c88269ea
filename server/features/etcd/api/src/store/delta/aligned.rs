//! Writes the LZ4 block of a delta for two values that differ in a few short places.
//!
//! The library first hashes the whole dictionary, which was the largest item of the merger for a
//! large object. Most updates need no such search, because the two values can be compared side by
//! side. The result is an ordinary
//! [block](https://github.com/lz4/lz4/blob/dev/doc/lz4_Block_format.md), which the library expands.

/// After a difference, so many equal bytes show where the values continue.
const ANCHOR_BYTES: usize = 16;
/// How far after a difference those bytes are looked for.
const ANCHOR_DISTANCES: [usize; 4] = [0, 16, 64, 256];
/// A block must end with so many literal bytes.
const LAST_LITERALS: usize = 5;
/// The length of a match is stored without this minimum.
const LEAST_MATCH: usize = 4;
/// Half of a token holds a length up to this. The rest follows in further bytes.
const IN_TOKEN: usize = 15;

/// Bytes of the previous value that the new one has too.
#[derive(Clone, Copy, Default)]
struct Match {
    in_previous: usize,
    in_new: usize,
    length: usize,
}

/// Returns the length of `previous` in 4 little-endian bytes, and its block with `new` as the
/// dictionary. Returns `None` if the values differ so much that the library may do better.
pub(super) fn compress(previous: &[u8], new: &[u8]) -> Option<Vec<u8>> {
    // This bounds the literals, and how far a difference may move the bytes after it.
    let slack = 32 + previous.len() / 64;
    let matchable = &previous[..previous.len().checked_sub(LAST_LITERALS)?];
    let mut block = Vec::with_capacity(2 * slack);
    block.extend(u32::try_from(previous.len()).ok()?.to_le_bytes());
    let mut literal_bytes = 0;
    let mut done = 0;
    let mut last = Match::default();
    while let Some(next) = next_match(matchable, new, last, slack) {
        let literals = &previous[done..next.in_previous];
        literal_bytes += literals.len();
        if literal_bytes > slack {
            return None;
        }
        // The dictionary counts as the bytes before the block.
        let offset = u16::try_from(new.len() - next.in_new + next.in_previous).ok()?;
        let stored_length = next.length - LEAST_MATCH;
        put_literals(&mut block, literals, stored_length);
        block.extend(offset.to_le_bytes());
        put_rest_of_length(&mut block, stored_length);
        done = next.in_previous + next.length;
        last = next;
    }
    let literals = &previous[done..];
    if literal_bytes + literals.len() > slack {
        return None;
    }
    put_literals(&mut block, literals, 0);
    Some(block)
}

/// Like [`compress`], with all of `previous` as literals.
pub(super) fn without_matches(previous: &[u8]) -> Vec<u8> {
    let length = u32::try_from(previous.len()).expect("a value fits a message");
    let mut block = Vec::with_capacity(previous.len() + 16);
    block.extend(length.to_le_bytes());
    put_literals(&mut block, previous, 0);
    block
}

/// Finds a match of at least [`ANCHOR_BYTES`] soon after `last`.
fn next_match(previous: &[u8], new: &[u8], last: Match, slack: usize) -> Option<Match> {
    let done = last.in_previous + last.length;
    for distance in ANCHOR_DISTANCES {
        let in_previous = done + distance;
        let anchor = previous.get(in_previous..)?.first_chunk()?;
        let expected = last.in_new + last.length + distance;
        // An anchor that begins at a difference is rarely found elsewhere, so that is not searched.
        let reach = if distance == 0 { 0 } else { slack };
        let Some(in_new) = find_near(anchor, new, expected, reach) else {
            continue;
        };
        let before = equal_at_end(&previous[done..in_previous], &new[..in_new]);
        let after = equal_at_start(&previous[in_previous..], &new[in_new..]);
        return Some(Match {
            in_previous: in_previous - before,
            in_new: in_new - before,
            length: before + after,
        });
    }
    None
}

/// The place of `anchor` that is nearest to `expected`, and at most `reach` bytes from it.
fn find_near(
    anchor: &[u8; ANCHOR_BYTES],
    value: &[u8],
    expected: usize,
    reach: usize,
) -> Option<usize> {
    let is_at = |place: usize| value.get(place..).and_then(<[u8]>::first_chunk) == Some(anchor);
    for shift in 0..=reach {
        if is_at(expected + shift) {
            return Some(expected + shift);
        }
        if shift <= expected && is_at(expected - shift) {
            return Some(expected - shift);
        }
    }
    None
}

fn equal_at_start(one: &[u8], other: &[u8]) -> usize {
    const STEP: usize = 32;
    let steps = std::iter::zip(one.as_chunks::<STEP>().0, other.as_chunks::<STEP>().0);
    let equal = STEP * steps.take_while(|(one, other)| one == other).count();
    let rest = std::iter::zip(&one[equal..], &other[equal..]);
    equal + rest.take_while(|(one, other)| one == other).count()
}

fn equal_at_end(one: &[u8], other: &[u8]) -> usize {
    let pairs = std::iter::zip(one.iter().rev(), other.iter().rev());
    pairs.take_while(|(one, other)| one == other).count()
}

/// Begins a sequence: the token with both lengths, and the literals.
fn put_literals(block: &mut Vec<u8>, literals: &[u8], match_length: usize) {
    let token = (literals.len().min(IN_TOKEN) << 4) | match_length.min(IN_TOKEN);
    block.push(token as u8);
    put_rest_of_length(block, literals.len());
    block.extend_from_slice(literals);
}

/// Adds what the token cannot hold, as bytes that add up. One below 255 is the last.
fn put_rest_of_length(block: &mut Vec<u8>, length: usize) {
    let Some(rest) = length.checked_sub(IN_TOKEN) else {
        return;
    };
    block.resize(block.len() + rest / 255, 255);
    block.push((rest % 255) as u8);
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::super::{VALUE_BYTES, decompress};
    use super::compress;

    fn text(random: &mut SmallRng, length: usize, letters: u8) -> Vec<u8> {
        (0..length)
            .map(|_| random.random_range(0..letters))
            .collect()
    }

    #[test]
    fn the_library_expands_each_block_to_the_previous_value() {
        let seed = rand::random();
        println!("seed {seed}");
        let random = &mut SmallRng::seed_from_u64(seed);
        let mut blocks = 0;
        for round in 0..1000 {
            // Few letters give false anchors.
            let letters = [1, 2, 255][round % 3];
            let length = match round % 100 {
                0 => *VALUE_BYTES.end(),
                1..20 => random.random_range(0..64),
                _ => random.random_range(0..3000),
            };
            let previous = text(random, length, letters);
            let mut new = previous.clone();
            for _ in 0..random.random_range(0..4) {
                let start = random.random_range(0..=new.len());
                let end = new.len().min(start + random.random_range(0..24));
                let inserted = random.random_range(0..24);
                new.splice(start..end, text(random, inserted, letters));
            }
            if let Some(block) = compress(&previous, &new) {
                assert_eq!(decompress(&block, &new).unwrap(), previous, "round {round}");
                blocks += 1;
            }
        }
        assert!(blocks > 500, "only {blocks} pairs were encoded");
    }

    #[test]
    fn a_few_changes_take_a_few_bytes_and_other_values_are_left_to_the_library() {
        let random = &mut SmallRng::seed_from_u64(1);
        let previous = text(random, 10_000, 255);
        let mut new = previous.clone();
        new.splice(9_000..9_010, []);
        new.splice(5_000..5_000, [255; 100]);
        new[0..8].fill(255);
        // Each match takes a byte for each 255 of its length.
        assert!(compress(&previous, &new).unwrap().len() < 90);
        assert_eq!(compress(&previous, &text(random, 10_000, 255)), None);
        new.rotate_left(3_000);
        assert_eq!(compress(&previous, &new), None);
    }
}
