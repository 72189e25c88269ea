//! The names of nodes and of backup targets.

/// The maximum length of a node name.
pub const MAX_NODE_NAME_BYTES: usize = 64;

/// Validates a name that refers to a member. One that runs by another program's flags may have a
/// name that [`node_name`] refuses.
pub fn member_name(text: &str) -> Result<String, String> {
    calamus_replication::cluster::membership::check_name(text)?;
    Ok(text.to_owned())
}

/// Validates the name for a new node. It also suits a path and a certificate.
pub fn node_name(text: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if text.is_empty() || text.len() > MAX_NODE_NAME_BYTES {
        return Err(format!(
            "a node name has 1 to {MAX_NODE_NAME_BYTES} characters, this one has {}",
            text.len()
        ));
    }
    match text.chars().find(|c| !allowed(*c)) {
        None if text.starts_with('.') => Err("a node name must not start with a dot".to_owned()),
        None => Ok(text.to_owned()),
        Some(c) => Err(format!(
            "a node name allows letters, digits, `-`, `_` and `.`, not `{}`",
            c.escape_default()
        )),
    }
}

/// Checks the name of a zone. Every value of a label in Kubernetes passes.
pub fn zone_name(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !(1..=63).contains(&text.len()) || !text.bytes().all(is_allowed) {
        return Err("a zone has 1 to 63 letters, digits, `-`, `_` and `.`".to_owned());
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_names_are_validated() {
        for good in ["n1", "db-3.eu_west", "A"] {
            assert_eq!(node_name(good).as_deref(), Ok(good));
        }
        for bad in ["", ".n", "a b", "a/b", "ä", &"x".repeat(65)] {
            assert!(node_name(bad).is_err(), "{bad}");
        }
    }
}
