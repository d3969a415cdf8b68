//! Checks that sibling modules of the host do not depend on each other in a cycle.
//!
//! A module depends on a sibling if it or a descendant has a `crate::` or `super::` path into that sibling. Method
//! calls, and names that a common ancestor re-exports, are not seen.

use std::collections::{BTreeMap, BTreeSet};

use super::source::{Source, assert_no_findings, production_files};

/// The store's groups refer to each other by design, because they share commits.
const STORE_GROUPS: [&str; 6] =
    ["store::catalog", "store::commit", "store::delivery", "store::flows", "store::operations", "store::queue"];

/// The siblings that each module depends on.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// Returns the path of the file's module, which starts with its crate's directory.
fn module_of(file: &Source) -> Option<Vec<&str>> {
    let (name, path) = file.path.strip_prefix("host/")?.strip_suffix(".rs")?.split_once("/src/")?;
    Some([name].into_iter().chain(path.split('/')).collect())
}

/// Returns the paths in `code` that start with `crate` or `super`, with the braces of imports expanded.
fn relative_paths(code: &str) -> Vec<String> {
    let lines = code.lines().map(|line| line.split_once("//").map_or(line, |(code, _)| code));
    let mut paths = Vec::new();
    let mut prefixes = Vec::new();
    let mut path = String::new();
    for character in lines.flat_map(|line| line.chars().chain(['\n'])) {
        if character.is_alphanumeric() || matches!(character, '_' | ':') {
            path.push(character);
        } else if character == '{' && path.ends_with("::") {
            prefixes.push(std::mem::take(&mut path));
        } else {
            if !path.is_empty() {
                paths.push(prefixes.concat() + &std::mem::take(&mut path));
            }
            if character == '}' {
                prefixes.pop();
            }
        }
    }
    paths.retain(|path| path.starts_with("crate::") || path.starts_with("super::"));
    paths
}

fn dependencies(files: &[Source]) -> Graph {
    let modules = BTreeSet::from_iter(files.iter().filter_map(module_of));
    let mut graph = Graph::new();
    for file in files {
        let Some(module) = module_of(file) else { continue };
        for path in relative_paths(file.production()) {
            let mut target = module.clone();
            for segment in path.split("::") {
                match segment {
                    "crate" => target.truncate(1),
                    "super" => _ = target.pop(),
                    name => target.push(name),
                }
            }
            if let Some(fork) = module.iter().zip(&target).position(|(own, other)| own != other)
                && modules.contains(&target[..=fork])
            {
                graph.entry(module[..=fork].join("::")).or_default().insert(target[..=fork].join("::"));
            }
        }
    }
    graph
}

/// Returns the dependencies that are part of a cycle.
fn cyclic(graph: &Graph) -> Vec<(&str, &str)> {
    let edges = graph.iter().flat_map(|(from, targets)| targets.iter().map(move |to| (from.as_str(), to.as_str())));
    edges.filter(|(from, to)| reaches(graph, to, from)).collect()
}

fn reaches(graph: &Graph, start: &str, goal: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        if seen.insert(module) {
            pending.extend(graph.get(module).into_iter().flatten().map(String::as_str));
        }
    }
    seen.contains(goal)
}

#[test]
fn sibling_modules_form_no_cycle() {
    let graph = dependencies(&production_files("host/"));
    assert!(graph.len() > 100, "only {} modules have dependencies", graph.len());
    let mut edges = cyclic(&graph);
    edges.retain(|(from, to)| !(STORE_GROUPS.contains(from) && STORE_GROUPS.contains(to)));
    assert_no_findings(
        edges.iter().map(|(from, to)| format!("{from} -> {to}")).collect(),
        "these imports form cycles; move what the modules share into the lower one, or into a module of its own:",
    );
}

#[test]
fn cycle_through_three_modules_is_found() {
    let files = [
        ("a", "use super::{b::{One, Two}, d};"),
        ("b", ""),
        ("b/inner", "fn f() { crate::c::g() }"),
        ("c", "use crate::{\n    a,\n};"),
        ("d", "/// See [`crate::a`].\n\n#[cfg(test)]\nmod tests {\n    use crate::a;\n}"),
    ];
    let files = files.map(|(name, text)| Source { path: format!("host/x/src/{name}.rs"), text: text.to_owned() });
    assert_eq!(cyclic(&dependencies(&files)), [("x::a", "x::b"), ("x::b", "x::c"), ("x::c", "x::a")]);
}
