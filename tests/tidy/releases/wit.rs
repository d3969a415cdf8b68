//! Finds the changes to the WIT package, the interface between the host and packs, that would break a released pack.
//!
//! The component model treats any change to a type or a function as a different one, so each released item must keep
//! its text. What a guest exports cannot grow either, because released packs would lack the addition.

use std::collections::BTreeSet;

use forebay_testkit::release::WIT;

use super::{assert_found, released};

/// The prefixes of the [`items`] that every pack must implement.
const EXPORTS: [&str; 2] = ["interface flow: ", "world connector: export "];

pub(super) fn compare(old: &str, new: &str) -> Vec<String> {
    let (old, new) = (items(old), items(new));
    let changed = old.difference(&new).map(|item| format!("changed or removed: {item}"));
    let is_required = |item: &&String| EXPORTS.iter().any(|prefix| item.starts_with(prefix));
    changed.chain(new.difference(&old).filter(is_required).map(|item| format!("newly required: {item}"))).collect()
}

/// Returns each type, function, import and export after the name of its interface or world, and the package without
/// its patch version. Comments, annotations and the layout make no difference.
fn items(wit: &str) -> BTreeSet<String> {
    let lines = wit.lines().filter_map(|line| line.split("//").next()).map(str::trim);
    let lines = lines.filter(|line| !line.starts_with("@since") && !line.starts_with("use "));
    let text = lines.collect::<Vec<_>>().join(" ");
    let (package, rest) = text.split_once(';').expect("the WIT has no package");
    let mut items = BTreeSet::from([package.trim().trim_end_matches(|last: char| last.is_ascii_digit()).to_owned()]);
    let (mut scope, mut item, mut depth) = ("", String::new(), 0);
    for piece in rest.split_inclusive(['{', '}', ';']) {
        match (depth, piece.chars().last()) {
            (0, Some('{')) => scope = piece.trim_end_matches('{').trim(),
            (1, Some('}')) => {}
            _ => item.push_str(piece),
        }
        depth += i32::from(piece.ends_with('{')) - i32::from(piece.ends_with('}'));
        if depth == 1 && !item.is_empty() {
            let words = item.split_whitespace().collect::<Vec<_>>().join(" ");
            items.insert(format!("{scope}: {}", words.replace("( ", "(").replace(", )", ")").replace(", }", " }")));
            item.clear();
        }
    }
    items
}

#[test]
fn planted_changes_are_found() {
    let (_, old) = released(WIT).remove(0);
    for (from, to, expected) in [
        ("size: u64,", "size: u64, etag: string,", "changed or removed: interface steps: record blob"),
        ("timed-out,", "timed-out, lost,", "changed or removed: interface steps: enum error-kind"),
        ("withdraw: func(step: handle);", "", "changed or removed: interface steps: withdraw"),
        ("now: func()", "now: func(zone: string)", "changed or removed: interface clock: now"),
        ("import log;", "", "changed or removed: world connector: import log"),
        ("connector@0.1.0", "connector@0.2.0", "changed or removed: package"),
        ("interface flow {", "interface flow { stop: func();", "newly required: interface flow: stop"),
        ("export flow;", "export flow; export clock;", "newly required: world connector: export clock"),
        ("connector@0.1.0", "connector@0.1.12", ""),
        ("interface clock {", "interface clock {\n/// New; {.\n@since(version = 0.1.1)\nzone: func() -> string;", ""),
        ("import log;", "import log; import more;", ""),
    ] {
        assert!(old.contains(from), "{from}");
        assert_found(&compare(&old, &old.replace(from, to)), expected);
    }
}
