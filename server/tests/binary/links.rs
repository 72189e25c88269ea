//! Every link within the project leads somewhere: those of the Markdown pages, and the pages that
//! messages, comments, alerts and scripts name.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Folders that hold nothing of the project's own.
const SKIPPED: [&str; 6] = [
    "target",
    "node_modules",
    "calamus-dev",
    "corpus",
    "served",
    "build",
];

fn project() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// All text files of the project, with their content.
fn text_files() -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    let mut folders = vec![project().to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy();
            let is_hidden = name.starts_with('.') && name != ".ci";
            if path.is_dir() {
                if !is_hidden && !SKIPPED.contains(&&*name) {
                    folders.push(path);
                }
            } else if let Ok(text) = fs::read_to_string(&path) {
                files.push((path, text));
            }
        }
    }
    files
}

/// The lines of a page that are not in a block of code.
fn prose(page: &str) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut is_code = false;
    for line in page.lines() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code {
            lines.push(line);
        }
    }
    lines
}

/// The anchors of a page's headings, as GitHub forms them.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose(page).into_iter().filter(|line| line.starts_with('#')) {
        let mut title = heading.trim_start_matches('#').trim().to_lowercase();
        title.retain(|character| character.is_alphanumeric() || " -_".contains(character));
        anchors.insert(title.replace(' ', "-"));
    }
    anchors
}

/// Whether `target`, with or without an anchor, exists. `page` is meant if it has no path.
fn leads_somewhere(base: &Path, page: &Path, target: &str) -> bool {
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let file = if path.is_empty() {
        page.to_owned()
    } else {
        base.join(path)
    };
    if anchor.is_empty() {
        return file.exists();
    }
    fs::read_to_string(file).is_ok_and(|text| anchors(&text).contains(anchor))
}

#[test]
fn every_link_of_a_page_leads_somewhere() {
    let mut broken = Vec::new();
    let mut checked = 0;
    for (path, text) in text_files() {
        if path.extension().is_none_or(|extension| extension != "md") {
            continue;
        }
        for rest in prose(&text).join("\n").split("](").skip(1) {
            let target = rest.split(')').next().unwrap();
            if target.contains("://") {
                continue;
            }
            checked += 1;
            if !leads_somewhere(path.parent().unwrap(), &path, target) {
                broken.push(format!("{}: {target}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
    assert!(checked > 300, "only {checked} links were found");
}

#[test]
fn every_page_that_a_message_or_an_alert_names_exists() {
    let mut broken = Vec::new();
    let mut checked = 0;
    for (path, text) in text_files() {
        for (at, _) in text.match_indices("docs/") {
            let is_in_path =
                |character: char| character.is_ascii_alphanumeric() || "/-_.#".contains(character);
            let rest = &text[at..];
            let target = rest
                .split(|character| !is_in_path(character))
                .next()
                .unwrap();
            let target = target.trim_end_matches('.');
            let word_before = text[..at].rsplit(char::is_whitespace).next().unwrap();
            if !target.contains(".md") || word_before.contains("://") {
                continue;
            }
            checked += 1;
            if !leads_somewhere(project(), &path, target) {
                broken.push(format!("{}: {target}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
    assert!(checked > 50, "only {checked} pages were named");
}

#[test]
fn every_source_file_that_a_page_names_exists() {
    let tops = [
        "bench/",
        "clients/",
        "drill/",
        "engine/",
        "replication/",
        "server/",
        "tests/",
        "tls/",
    ];
    let mut broken = Vec::new();
    for (path, text) in text_files() {
        if path.extension().is_none_or(|extension| extension != "md") {
            continue;
        }
        for line in prose(&text) {
            for quoted in line.split('`').skip(1).step_by(2) {
                let is_source = quoted.contains("/src/") || quoted.contains("/tests/");
                let is_from_top = tops.iter().any(|top| quoted.starts_with(top));
                let is_one_path =
                    !quoted.contains([' ', '*', '{', ':']) && !quoted.contains("NAME");
                if is_source && is_from_top && is_one_path && !project().join(quoted).exists() {
                    broken.push(format!("{}: {quoted}", path.display()));
                }
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn a_missing_page_or_heading_is_noticed() {
    let readme = project().join("README.md");
    assert!(leads_somewhere(project(), &readme, "#start"));
    assert!(!leads_somewhere(project(), &readme, "#no-such-heading"));
    assert!(!leads_somewhere(project(), &readme, "NO-SUCH-PAGE.md"));
}
