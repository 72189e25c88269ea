//! The little of DER that this crate writes itself.

pub(crate) const OCTET_STRING: u8 = 0x04;
pub(crate) const SEQUENCE: u8 = 0x30;

/// The first byte of a length that takes several bytes, apart from their number.
const LONG_FORM: u8 = 0x80;

/// Puts a tag and a length before the contents.
pub(crate) fn wrap(tag: u8, contents: &[u8]) -> Vec<u8> {
    let mut encoded = vec![tag];
    if contents.len() < usize::from(LONG_FORM) {
        encoded.push(contents.len() as u8);
    } else {
        let length: Vec<u8> = contents
            .len()
            .to_be_bytes()
            .into_iter()
            .skip_while(|byte| *byte == 0)
            .collect();
        encoded.push(LONG_FORM | length.len() as u8);
        encoded.extend(length);
    }
    encoded.extend(contents);
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_length_takes_as_few_bytes_as_it_can() {
        assert_eq!(wrap(OCTET_STRING, &[]), [4, 0]);
        assert_eq!(wrap(SEQUENCE, &[9; 127])[..3], [0x30, 127, 9]);
        assert_eq!(wrap(SEQUENCE, &[9; 128])[..4], [0x30, 0x81, 128, 9]);
        assert_eq!(wrap(SEQUENCE, &[9; 256])[..5], [0x30, 0x82, 1, 0, 9]);
    }
}
