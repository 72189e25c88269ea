//! Names the databases that have no access control although `default` has.

use calamus_proto::v1::{DatabaseInfo, DatabaseState};

/// A sentence about the databases that admit every certificate, and one about those that may.
pub fn warnings(databases: &[DatabaseInfo]) -> Vec<String> {
    let names_with = |access_control: Option<bool>| {
        let mut names = Vec::new();
        for info in databases {
            if info.state() == DatabaseState::Ready && info.access_control == access_control {
                names.push(info.name.as_str());
            }
        }
        names.join(", ")
    };
    let next = "run `calamus auth enable --all-databases`";
    let mut warnings = Vec::new();
    let open = names_with(Some(false));
    if !open.is_empty() {
        warnings.push(format!(
            "access control is off in {open}, so every certificate has every right there; {next}"
        ));
    }
    let unknown = names_with(None);
    if !unknown.is_empty() {
        warnings.push(format!(
            "access control may be off in {unknown}, because too few copies report it; {next}"
        ));
    }
    warnings
}
