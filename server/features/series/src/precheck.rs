//! Finds labels that the layer would refuse, before they are sent. An import can then name their
//! line, and a remote write can keep its other series.

use calamus_host::access::rights::quote;

use crate::limits::{MAX_LABEL_BYTES, MAX_LABELS};

/// Checks names and values, which are sorted by name. Returns their size in bytes.
pub fn check_labels<'a>(
    labels: impl ExactSizeIterator<Item = (&'a String, &'a String)>,
) -> Result<usize, String> {
    if labels.len() > MAX_LABELS {
        return Err(format!("there are more than {MAX_LABELS} labels"));
    }
    let mut bytes = 0;
    let mut previous = None;
    for (name, value) in labels {
        if name.is_empty() {
            return Err("a label has no name".to_owned());
        }
        if previous == Some(name) {
            return Err(format!(
                "the label {} appears twice",
                quote(name.as_bytes())
            ));
        }
        previous = Some(name);
        bytes += name.len() + value.len();
        if bytes > MAX_LABEL_BYTES {
            let name = quote(name.as_bytes());
            return Err(format!(
                "with {name}, the labels have more than {MAX_LABEL_BYTES} bytes"
            ));
        }
    }
    Ok(bytes)
}
