//! The entries that a query asks for, as a range of the index's keys.

use calamus_engine::MAX_KEY_BYTES;
use calamus_proto::v1::{IndexBound, IndexDefinition, IndexField, IndexQuery};
use calamus_replication::leader::execute::text::key_text;
use serde_json::value::RawValue;

use crate::encoding;

/// From `start` to before `end`. It is empty if `end` is not greater.
pub struct Span {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

/// One end of a field's range: an encoded value, or the first byte of some.
struct Limit {
    bytes: Vec<u8>,
    is_exclusive: bool,
}

impl Span {
    /// The error says what is wrong with the query.
    pub fn of(definition: &IndexDefinition, query: &IndexQuery) -> Result<Span, String> {
        let has_range = query.lower.is_some() || query.upper.is_some();
        let needed = query.equal.len() + usize::from(has_range);
        if needed > definition.fields.len() {
            let paths: Vec<_> = definition.fields.iter().map(|field| &field.path).collect();
            return Err(format!(
                "the query has conditions for {needed} fields, but the index has only {paths:?}; give fewer"
            ));
        }
        let mut prefix = Vec::new();
        for (field, value) in definition.fields.iter().zip(&query.equal) {
            let mut encoded = encode(field, value)?;
            if field.descending {
                encoding::invert(&mut encoded);
            }
            prefix.extend(encoded);
        }
        if !has_range {
            return Ok(Span {
                end: after_all(prefix.clone()),
                start: prefix,
            });
        }

        let (first, last) = limits(&definition.fields[query.equal.len()], query)?;
        let start = [&prefix[..], &first.bytes].concat();
        let end = [prefix, last.bytes].concat();
        Ok(Span {
            start: if first.is_exclusive {
                after_all(start)
            } else {
                start
            },
            end: if last.is_exclusive {
                end
            } else {
                after_all(end)
            },
        })
    }

    /// The entries that continue `prefix` with a value of `field`, which begins with anything from
    /// `least` to `greatest`.
    pub fn between(prefix: &[u8], field: &IndexField, least: &[u8], greatest: &[u8]) -> Span {
        let mut ends = [least.to_vec(), greatest.to_vec()];
        if field.descending {
            ends.reverse();
            ends.iter_mut().for_each(|end| encoding::invert(end));
        }
        let [start, last] = ends.map(|end| [prefix, &end].concat());
        Span {
            start,
            end: after_all(last),
        }
    }

    pub fn contains(&self, entry: &[u8]) -> bool {
        &self.start[..] <= entry && entry < &self.end[..]
    }
}

/// The limits of a query that has a bound, in the order of the index.
fn limits(field: &IndexField, query: &IndexQuery) -> Result<(Limit, Limit), String> {
    let limit = |bound: &IndexBound| {
        encode(field, &bound.value).map(|bytes| Limit {
            bytes,
            is_exclusive: bound.exclusive,
        })
    };
    let lower = query.lower.as_ref().map(limit).transpose()?;
    let upper = query.upper.as_ref().map(limit).transpose()?;
    let given = lower.as_ref().or(upper.as_ref()).expect("it has a bound");
    let (least, greatest) = encoding::type_range(&given.bytes);
    let end_of_type = |tag| Limit {
        bytes: vec![tag],
        is_exclusive: false,
    };
    let mut lower = lower.unwrap_or_else(|| end_of_type(least));
    let mut upper = upper.unwrap_or_else(|| end_of_type(greatest));
    if !field.descending {
        return Ok((lower, upper));
    }
    encoding::invert(&mut lower.bytes);
    encoding::invert(&mut upper.bytes);
    Ok((upper, lower))
}

/// The value of a condition, in ascending order.
pub fn encode(field: &IndexField, value: &str) -> Result<Vec<u8>, String> {
    let wrong = |why: &str| {
        format!(
            "the condition {} for the field {:?} {why}",
            key_text(value.as_bytes()),
            field.path
        )
    };
    let Ok(json) = serde_json::from_str::<&RawValue>(value) else {
        return Err(wrong("is not JSON; put a string in double quotes"));
    };
    let encoded = encoding::encode(json.get()).map_err(wrong)?;
    if encoded.len() > MAX_KEY_BYTES {
        return Err(wrong("is longer than any value of an index; shorten it"));
    }
    Ok(encoded)
}

/// The least key after all entries that begin with `prefix`. No entry begins with 255.
fn after_all(mut prefix: Vec<u8>) -> Vec<u8> {
    while let Some(last) = prefix.pop() {
        if last < 255 {
            prefix.push(last + 1);
            return prefix;
        }
    }
    vec![255]
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;

    use super::*;

    /// The order of two values of one type, where floats can tell it.
    fn order_of(one: &str, other: &str) -> Option<std::cmp::Ordering> {
        if let (Ok(one), Ok(other)) = (one.parse::<f64>(), other.parse::<f64>()) {
            return one.partial_cmp(&other).filter(|order| order.is_ne());
        }
        let text = |json| serde_json::from_str::<String>(json).ok();
        Some(text(one)?.cmp(&text(other)?))
    }

    /// The parts are the lower bound of a query, and the value of an entry.
    #[test]
    fn fuzz_index_condition() {
        let samples = [
            "-10.50e+1<|>0.001E-2",
            r#""a\u0000"<|>"\ud83d\ude00""#,
            "null<|>true",
        ];
        Fuzz::new(samples)
            .words(["-", "e32767", "0"])
            .run_on_text(|input| {
                let [bound, value] = calamus_fuzz::split_text(input).try_into().ok()?;
                let mut lower = IndexBound::default();
                lower.value = bound.to_owned();
                let mut query = IndexQuery::default();
                query.lower = Some(lower);
                for descending in [false, true] {
                    let mut field = IndexField::default();
                    field.descending = descending;
                    let mut entry = encode(&field, value).ok()?;
                    if descending {
                        encoding::invert(&mut entry);
                    }
                    entry.extend(b"key");
                    assert_eq!(encoding::skip(&entry), Some(&b"key"[..]));

                    let mut definition = IndexDefinition::default();
                    definition.fields = vec![field];
                    let span = Span::of(&definition, &query).ok()?;
                    if let Some(order) = order_of(bound, value) {
                        assert_eq!(span.contains(&entry), order.is_le());
                    }
                }
                Some(())
            });
    }
}
