//! Validates the request to add a node.

use calamus_proto::v1::AddRequest;

use crate::error::NodeError;
use crate::raft::addresses::check_address;

/// The maximum length of a node name. `node.meta` has space for it beside two addresses.
const MAX_NAME_BYTES: usize = 512;

/// Validates the name, address and raft id of a node to add.
pub(super) fn check_request(request: &AddRequest) -> Result<(), NodeError> {
    check_name(&request.name).map_err(NodeError::Invalid)?;
    check_address(&request.address).map_err(NodeError::Invalid)?;
    if request.raft_id == 0 {
        return Err(NodeError::Invalid("the raft id must not be 0".to_owned()));
    }
    Ok(())
}

/// Checks the name of a node or a replica. It is any line of text, so no path may be built from it.
///
/// Nodes of 0.1 store and show any name, but as leaders they admit only short and plain ones.
pub fn check_name(name: &str) -> Result<(), String> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES || name.contains(char::is_control) {
        return Err(format!(
            "a node name has 1 to {MAX_NAME_BYTES} bytes, and no control characters; `{}` is not one",
            name.escape_default()
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_and_addresses_are_rejected() {
        for valid in ["n1", "[::1]:2380", "ä b/c", &"x".repeat(512)] {
            assert_eq!(check_name(valid), Ok(()));
        }
        for bad in ["", "a\n", &"x".repeat(513)] {
            assert!(check_name(bad).is_err(), "{bad:?}");
        }
        for valid in ["127.0.0.1:7001", "host.example:1", "[::1]:7001"] {
            assert_eq!(check_address(valid), Ok(()));
        }
        for bad in [
            "",
            "host",
            ":1",
            "host:",
            "host:x",
            "host:0",
            "host:70000",
            "::1:7",
            "http://host:1",
            "a@b:1",
        ] {
            assert!(check_address(bad).is_err(), "{bad:?}");
        }
    }
}
