//! Finds the files of a crate that import each other in a circle.
//!
//! Only `use` declarations count. A module is part of its ancestors, so what it imports from those does not count.

use std::collections::{BTreeMap, BTreeSet};

use super::source::Source;

/// The directory of a crate, followed by the names of modules or items.
type ModulePath<'a> = Vec<&'a str>;

/// Returns the groups of files in which each one imports all others, directly or indirectly.
pub(super) fn cycles(files: &[Source]) -> Vec<Vec<&str>> {
    let modules: BTreeMap<ModulePath<'_>, &Source> =
        files.iter().filter_map(|file| Some((module_path(&file.path)?, file))).collect();
    let imports: BTreeMap<&str, BTreeSet<&str>> =
        modules.iter().map(|(module, file)| (file.path.as_str(), imported_files(module, &modules))).collect();
    let reachable: BTreeMap<&str, BTreeSet<&str>> = imports.keys().map(|file| (*file, reach(file, &imports))).collect();
    let group = |(file, others): (&&str, &BTreeSet<_>)| {
        Vec::from_iter(others.iter().copied().filter(|other| reachable[other].contains(file)))
    };
    let groups: BTreeSet<Vec<&str>> = reachable.iter().map(group).filter(|group| group.len() > 1).collect();
    groups.into_iter().collect()
}

fn module_path(file: &str) -> Option<ModulePath<'_>> {
    let (package, path) = file.strip_suffix(".rs")?.split_once("/src/")?;
    let names = path.split('/').filter(|name| !["lib", "main", "mod"].contains(name));
    Some([package].into_iter().chain(names).collect())
}

fn imported_files<'a>(module: &ModulePath<'a>, modules: &BTreeMap<ModulePath<'a>, &'a Source>) -> BTreeSet<&'a str> {
    let mut files = BTreeSet::new();
    for import in imports(modules[module].production()) {
        let mut path = module.clone();
        for name in import {
            match name {
                "crate" => path.truncate(1),
                "super" => drop(path.pop()),
                "self" => {}
                _ => path.push(name),
            }
        }
        // A path into another crate names no module, and so leads back to this one.
        while !path.is_empty() && !modules.contains_key(&path) {
            path.pop();
        }
        if !module.starts_with(&path) {
            files.insert(modules[&path].path.as_str());
        }
    }
    files
}

/// Returns the paths in the top-level `use` declarations of a file. `a::{b, c}` has two.
fn imports(text: &str) -> Vec<Vec<&str>> {
    let mut paths = Vec::new();
    for (start, _) in text.match_indices("use ") {
        let visibility = text[..start].rsplit('\n').next().unwrap_or_default();
        if !visibility.is_empty() && !visibility.starts_with("pub") {
            continue;
        }
        let declaration = text[start + "use ".len()..].split_inclusive(';').next().unwrap_or_default();
        let mut path = Vec::new();
        // The length of `path` at each brace that is open.
        let mut prefixes = Vec::new();
        for piece in declaration.split_inclusive(['{', ',', '}', ';']) {
            let (names, delimiter) = piece.split_at(piece.len() - 1);
            path.extend(names.split("::").filter_map(|name| name.split_whitespace().next()));
            if delimiter == "{" {
                prefixes.push(path.len());
                continue;
            }
            if !names.trim().is_empty() {
                paths.push(path.clone());
            }
            if delimiter == "}" {
                prefixes.pop();
            }
            path.truncate(prefixes.last().copied().unwrap_or(0));
        }
    }
    paths
}

fn reach<'a>(start: &'a str, imports: &BTreeMap<&'a str, BTreeSet<&'a str>>) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(file) = pending.pop() {
        if reached.insert(file) {
            pending.extend(&imports[file]);
        }
    }
    reached
}

#[test]
fn cycles_are_found() {
    let files = [
        ("lib", "pub use self::a::A;"),
        ("a/mod", "use std::fmt;\nuse self::b::B;"),
        ("a/b", "use crate::{d::D, c::{self, C as Other}};"),
        ("a/e", "use super::A;\nuse crate::Root;"),
        ("c", "pub(crate) use super::a::A;"),
        ("d", "// Does not use crate::c;\nuse crate::a::e::E;"),
    ]
    .map(|(path, text)| Source { path: format!("x/src/{path}.rs"), text: text.to_owned() });
    assert_eq!(cycles(&files), [["x/src/a/b.rs", "x/src/a.rs", "x/src/c.rs"]]);
}
