//! The names of databases.

/// The database of a call that chooses none.
pub const DEFAULT_DATABASE: &str = "default";

/// A call or a page chooses its database by this prefix and a name before its usual path, as in
/// `/databases/NAME/calamus.v1.Kv/Txn`. An older node answers with `UNIMPLEMENTED`.
pub const DATABASE_PATH_PREFIX: &str = "/databases/";

/// A name fits one label of a host name.
const MAX_NAME_BYTES: usize = 63;

/// Whether `text` has the form of a database's id: 32 hex digits in lower case.
#[must_use]
pub fn is_database_id(text: &str) -> bool {
    text.len() == 32
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Checks the form of a database's name. [`DEFAULT_DATABASE`] passes.
///
/// # Errors
///
/// A sentence that says what is wrong.
pub fn check_database_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    let why = if name.is_empty() {
        "it is empty"
    } else if name.len() > MAX_NAME_BYTES {
        "it is too long"
    } else if !name.bytes().all(is_allowed) {
        "it has a character that is not allowed"
    } else if name.starts_with('-') || name.ends_with('-') {
        "it begins or ends with a hyphen"
    } else if is_database_id(name) {
        "32 hex digits are the form of an id"
    } else {
        return Ok(());
    };
    let shown = &name[..name.floor_char_boundary(2 * MAX_NAME_BYTES)];
    Err(format!(
        "{shown:?} cannot name a database: {why}; use 1 to {MAX_NAME_BYTES} lower-case letters, \
         digits and hyphens, as in `team-a`"
    ))
}
