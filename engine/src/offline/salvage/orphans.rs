//! Salvages orphans: pages that no tree walk reached, because a page above them is lost.
//!
//! A *top* is an orphaned leaf or branch that no other orphan refers to. If its height, its first
//! key and the content of its leaves fit exactly one hole, its entries are copied to that hole's
//! tree. Otherwise it becomes a new tree, of the kind that its leaves suggest.
//!
//! Tops of trees of values come last, because copying a multi-value tree may reveal the holes that
//! they fit. An orphan whose parent turns out to be invalid becomes a top in the next round, until
//! none is left.

use std::collections::HashSet;

use calamus_disk::ids::PageNumber;

use crate::offline::verify::{PROGRESS_PAGES, Progress, page_damage};
use crate::tree::btree::node::Node;
use crate::tree::btree::{MAX_HEIGHT, PageSource, TreeKind};
use crate::tree::page::PageKind;

use super::copy::Copier;
use super::owner::{CellCounts, Hole, LeafKind, Owner, Top, roots_of_values};
use super::walk::{SalvageWalk, read};
use super::{Lost, SalvageError, SalvageReport};

#[derive(Default)]
struct Orphans {
    /// Leaves and branches, with their children.
    nodes: Vec<(PageNumber, Vec<PageNumber>)>,
    value_pages: Vec<PageNumber>,
    /// Damaged pages, with a description of the damage.
    unreadable: Vec<(PageNumber, String)>,
}

/// Copies the subtrees below lost pages.
pub(super) fn copy<S: PageSource + ?Sized>(
    walk: &mut SalvageWalk<'_, S>,
    copy: &mut Copier,
    report: &mut SalvageReport,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), SalvageError> {
    let mut orphans = find(walk, progress)?;
    while !orphans.nodes.is_empty() {
        let tops = take_tops(&mut orphans.nodes);
        let mut known = Vec::new();
        for number in tops {
            match describe_top(walk.source, number) {
                Some(top) => known.push(top),
                None => report.lose(
                    None,
                    Some(number),
                    "a tree page has no readable key, so its tree is unknown",
                ),
            }
        }
        known.sort_by_key(|top| top.leaf_kind == Some(LeafKind::Bare));
        for top in &known {
            if !walk.has_reached(top.number) {
                put_back(walk, top, copy, report)?;
            }
        }
        orphans
            .nodes
            .retain(|(number, _)| !walk.has_reached(*number));
    }
    // Page 0 and the pages that a tree reached are already reported.
    let may_be_below = walk.holes.iter().any(Hole::referred_to_pages);
    for (number, what) in orphans.unreadable {
        if may_be_below && number.0 > 0 && !walk.has_reached(number) {
            report.lose(
                None,
                Some(number),
                format!("{what}; it may belong to a tree, or to a long value"),
            );
        }
    }
    // Copying the orphans has marked their long values as reached.
    report.ownerless_value_pages = orphans
        .value_pages
        .iter()
        .filter(|page| !walk.has_reached(**page))
        .count() as u64;
    Ok(())
}

/// Removes and returns the nodes without a parent. If all nodes form cycles, takes the first one.
fn take_tops(nodes: &mut Vec<(PageNumber, Vec<PageNumber>)>) -> Vec<PageNumber> {
    let children: HashSet<PageNumber> = nodes
        .iter()
        .flat_map(|(_, children)| children)
        .copied()
        .collect();
    let tops: Vec<_> = nodes
        .extract_if(.., |(number, _)| !children.contains(number))
        .map(|(number, _)| number)
        .collect();
    if tops.is_empty() {
        vec![nodes.remove(0).0]
    } else {
        tops
    }
}

/// Copies a top into its original tree, or into a new one.
fn put_back<S: PageSource + ?Sized>(
    walk: &mut SalvageWalk<'_, S>,
    top: &Top,
    copy: &mut Copier,
    report: &mut SalvageReport,
) -> Result<(), SalvageError> {
    let here = (top.number, top.level);
    let home = match home(&walk.holes, top) {
        Ok(home) => home.clone(),
        Err(candidates) => {
            let (name, kind) = create_tree_for(top, &candidates, copy, report)?;
            let owner = Owner {
                tree: Some(&name),
                kind,
                key: None,
            };
            return walk.orphan(owner, here, copy, report);
        }
    };
    let owner = Owner {
        tree: home.tree.as_deref(),
        kind: home.kind,
        key: home.key.as_deref(),
    };
    walk.orphan(owner, here, copy, report)
}

/// Creates a new tree for a top that fits no hole or several, and reports that. Returns the tree's
/// name and kind.
fn create_tree_for(
    top: &Top,
    candidates: &[String],
    copy: &mut Copier,
    report: &mut SalvageReport,
) -> Result<(String, TreeKind), SalvageError> {
    let kind = if top.leaf_kind == Some(LeafKind::Multi) {
        TreeKind::Multi
    } else {
        TreeKind::Plain
    };
    let name = copy.unused_name(format!("lost-page-{}", top.number));

    let what = match top.leaf_kind {
        Some(LeafKind::Bare) => "keys, or values of a key, which are keys there: they are",
        Some(LeafKind::Multi) => "keys with many values: its tree is",
        Some(LeafKind::Plain) | None => "its tree is",
    };
    let of = if candidates.is_empty() {
        "unknown".into()
    } else {
        format!("one of: {}", candidates.join("; "))
    };
    report.lost.push(Lost {
        tree: None,
        key: None,
        from: Some(top.key.clone()),
        to: None,
        page: Some(top.number),
        reason: format!("{what} {of}; what can be read is in tree {name:?}"),
    });

    copy.tree(&name, kind, report)?;
    Ok((name, kind))
}

/// The one hole that fits a top, or else descriptions of all candidates.
fn home<'h>(holes: &'h [Hole], top: &Top) -> Result<&'h Hole, Vec<String>> {
    let mut below: Vec<&Hole> = Vec::new();
    for hole in holes.iter().filter(|hole| hole.may_have_held(top)) {
        let is_known = below
            .iter()
            .any(|other| other.tree == hole.tree && other.key == hole.key);
        if !is_known {
            below.push(hole);
        }
    }
    let mut candidates: Vec<String> = below.iter().map(ToString::to_string).collect();
    for hole in holes.iter().filter(|hole| hole.may_have_named(top)) {
        let words = hole.to_string();
        if !candidates.contains(&words) {
            candidates.push(words);
        }
    }
    match below[..] {
        [hole] if candidates.len() == 1 && hole.tree.is_some() => Ok(hole),
        _ => Err(candidates),
    }
}

fn find<S: PageSource + ?Sized>(
    walk: &SalvageWalk<'_, S>,
    progress: &mut dyn FnMut(Progress),
) -> Result<Orphans, SalvageError> {
    let mut found = Orphans::default();
    for number in 0..walk.page_count {
        if number.is_multiple_of(PROGRESS_PAGES) {
            progress(Progress::Pages {
                done: number,
                total: walk.page_count,
            });
        }
        let number = PageNumber(number);
        if walk.has_reached(number) {
            continue;
        }
        let page = match walk.source.page(number) {
            Ok(page) => page,
            Err(error) => {
                found.unreadable.push((number, page_damage(error)?));
                continue;
            }
        };
        match page.kind() {
            Some(PageKind::Leaf) => {
                let roots = Node::leaf(&page)
                    .map(|leaf| roots_of_values(&leaf))
                    .unwrap_or_default();
                found.nodes.push((number, roots));
            }
            Some(PageKind::Branch) => {
                let children = Node::branch(&page)
                    .map(|node| children_of(&node))
                    .unwrap_or_default();
                found.nodes.push((number, children));
            }
            Some(PageKind::Overflow) => found.value_pages.push(number),
            _ => {}
        }
    }
    progress(Progress::Pages {
        done: walk.page_count,
        total: walk.page_count,
    });
    Ok(found)
}

fn children_of(branch: &Node<'_>) -> Vec<PageNumber> {
    (0..branch.count())
        .filter_map(|slot| branch.child(slot).ok())
        .collect()
}

/// Returns `None` if the subtree has no readable key.
fn describe_top<S: PageSource + ?Sized>(source: &S, number: PageNumber) -> Option<Top> {
    let key = first_key(source, number)?;
    let mut leaves = Leaves {
        source,
        seen: HashSet::new(),
        cells: CellCounts::default(),
    };
    let level = leaves.below(number, MAX_HEIGHT)?;
    Some(Top {
        number,
        level,
        key,
        leaf_kind: leaves.cells.leaf_kind(),
    })
}

/// The smallest key in a subtree.
fn first_key<S: PageSource + ?Sized>(source: &S, top: PageNumber) -> Option<Vec<u8>> {
    let mut number = top;
    let mut separator = None;
    for _ in 0..MAX_HEIGHT {
        let Ok(Ok(page)) = read(source, number) else {
            // The first child is damaged. The separator before the second child is a close
            // estimate.
            return separator;
        };
        if let Ok(leaf) = Node::leaf(&page) {
            return leaf.key(0).ok().map(<[u8]>::to_vec);
        }
        let branch = Node::branch(&page).ok()?;
        separator = branch.key(1).ok().map(<[u8]>::to_vec).or(separator);
        number = branch.child(0).ok()?;
    }
    None
}

/// Visits each leaf of a subtree once.
struct Leaves<'s, S: ?Sized> {
    source: &'s S,
    seen: HashSet<PageNumber>,
    cells: CellCounts,
}

impl<S: PageSource + ?Sized> Leaves<'_, S> {
    /// Counts the cells of the leaves below a page. Returns the page's level, derived from the
    /// first readable leaf. A branch without a readable child gets level 1.
    fn below(&mut self, number: PageNumber, levels_left: usize) -> Option<u8> {
        if levels_left == 0 {
            return None;
        }
        let is_new = self.seen.insert(number);
        if !is_new {
            return None;
        }
        let Ok(Ok(page)) = read(self.source, number) else {
            return None;
        };
        if let Ok(leaf) = Node::leaf(&page) {
            self.cells.add(&leaf);
            return Some(0);
        }
        let mut level = None;
        for child in children_of(&Node::branch(&page).ok()?) {
            let below = self.below(child, levels_left - 1);
            level = level.or(below);
        }
        Some(level.unwrap_or(0) + 1)
    }
}
