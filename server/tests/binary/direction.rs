//! No import points upward: not between the crates of the server, and not between the modules of the
//! host, the commands, the client, replication and the relay.
//!
//! The compiler lets a crate import only what its manifest lists, so the first test reads the
//! manifests. Within a crate it enforces nothing, so the others read the sources. Tests and comments
//! may point anywhere.

use std::fs;
use std::path::{Path, PathBuf};

fn server() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let listing = fs::read_dir(folder).unwrap();
    listing.map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn no_crate_of_the_server_knows_a_feature_but_the_server_itself() {
    let features = entries(&server().join("features"));
    assert!(features.len() >= 7, "{features:?}");
    let others = ["host", "commands", "indexing", "memory"].map(|name| server().join(name));
    for folder in features.iter().chain(&others) {
        let manifest = fs::read_to_string(folder.join("Cargo.toml")).unwrap();
        let (_, dependencies) = manifest.split_once("[dependencies]").unwrap();
        let mut forbidden = vec!["calamus-feature-", "features/", "calamus-server"];
        if !folder.ends_with("etcd") {
            forbidden.push("calamus-etcd");
        }
        if folder.ends_with("host") {
            forbidden.push("calamus-commands");
        }
        for name in forbidden {
            assert!(
                !dependencies.contains(name),
                "{} depends on {name}",
                folder.display()
            );
        }
    }
}

#[test]
fn the_modules_of_the_host_import_only_downward() {
    check_modules(&server().join("host/src"));
}

#[test]
fn the_modules_of_the_commands_import_only_downward() {
    check_modules(&server().join("commands/src"));
}

#[test]
fn the_modules_of_the_client_import_only_downward() {
    check_modules(&server().join("../clients/rust/src"));
}

#[test]
fn the_modules_of_replication_import_only_downward() {
    check_modules(&server().join("../replication/src"));
}

#[test]
fn the_modules_of_the_relay_import_only_downward() {
    check_modules(&server().join("../replication/relay/src"));
}

#[test]
fn each_way_to_name_a_module_is_found() {
    let source = "use crate::a::X;\n// crate::b\nfn f() { super::super::c::g(); super::d(); }\n\
                  use crate::{e, f};\n#[cfg(test)]\nmod tests { use crate::g; }";
    assert_eq!(named_modules(source, 2), ["a", "", "c"]);
}

/// The modules of a crate from top to bottom, as the table in its `lib.rs` lists them.
fn modules_of(sources: &Path) -> Vec<String> {
    let lib = fs::read_to_string(sources.join("lib.rs")).unwrap();
    let (_, table) = lib
        .split_once("//! | module |")
        .expect("a table of modules");
    let rows = table
        .lines()
        .skip(2)
        .take_while(|line| line.starts_with("//! |"));
    rows.map(|row| row.split('`').nth(1).unwrap().to_owned())
        .collect()
}

/// Whether a module holds tests, or their support.
fn is_test(module: &str) -> bool {
    let mut names = module.split('/');
    names.any(|name| name == "tests" || name.starts_with("test_") || name.ends_with("_test"))
}

fn check_modules(sources: &Path) {
    let modules = modules_of(sources);
    let mut faults = Vec::new();
    let mut imports = 0;
    let mut paths = entries(sources);
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(entries(&path));
            continue;
        }
        let inner_path = path.strip_prefix(sources).unwrap().with_extension("");
        let inner_path = inner_path.to_str().unwrap().trim_end_matches("/mod");
        let module = inner_path.split('/').next().unwrap();
        if ["lib", "compat"].contains(&module) || is_test(inner_path) {
            continue;
        }
        let Some(rank) = modules.iter().position(|listed| listed == module) else {
            panic!("the table in lib.rs lacks the module {module}");
        };
        let source = fs::read_to_string(&path).unwrap();
        for named in named_modules(&source, inner_path.split('/').count()) {
            imports += 1;
            if !modules[rank..].contains(&named) {
                faults.push(format!("{inner_path} imports `crate::{named}`"));
            }
        }
    }
    assert!(imports > 20, "only {imports} imports were found");
    assert!(
        faults.is_empty(),
        "import a later module, by its own path: {faults:#?}"
    );
}

/// The first segment of each path from the crate's root, in a module that is `depth` below it.
fn named_modules(source: &str, depth: usize) -> Vec<String> {
    let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = product
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    let code = lines.collect::<Vec<_>>().join("\n");
    let mut modules = Vec::new();
    for root in ["crate::".to_owned(), "super::".repeat(depth)] {
        for rest in code.split(&root).skip(1) {
            let is_in_name = |character: &char| character.is_alphanumeric() || *character == '_';
            modules.push(rest.chars().take_while(is_in_name).collect());
        }
    }
    modules
}
