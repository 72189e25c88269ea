//! Advice for a command that no node serves.

/// The advice if no node serves the chosen database.
pub const CHECK_DATABASE: &str = "check --database and the variable CALAMUS_DATABASE";

/// The advice if `why` shows that a node runs but turns the command away. Otherwise it is `usual`.
///
/// The transport and the nodes give the cause only as text.
pub fn advice<'a>(why: &str, usual: &'a str) -> &'a str {
    let says_any = |texts: &[&str]| texts.iter().any(|text| why.contains(text));
    if says_any(&["there is no database", "serves only the default database"]) {
        CHECK_DATABASE
    } else if why.contains("--client-connections") {
        "close connections from this machine that are not needed, or raise the node's \
         --client-connections"
    } else if says_any(&["--client-calls", "--client-streams", "--client-mib"]) {
        "let the other calls of this user or machine finish, or raise that limit of the node"
    } else if why.contains("limit of open files") {
        "close connections that are not needed, or raise the node's limit of open files"
    } else if says_any(&[
        "the connection ended",
        "transport error",
        "connection closed",
    ]) {
        "a program there accepts connections and closes them; if it is a node, it is stopping, or \
         has too many: close connections that are not needed, or raise its --client-connections \
         and its limit of open files"
    } else {
        usual
    }
}
