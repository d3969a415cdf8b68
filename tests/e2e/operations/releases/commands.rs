//! The commands of a release and their options, as `--help` lists them.
//!
//! Each is one line, such as `pack install: <FILE> --activate --admin`. What precedes the options is required.

use std::collections::BTreeSet;

use forebay_testkit::release;
use tokio::process::Command;

use crate::support::paths;
use crate::support::programs::run;

pub(super) const FILE: &str = "commands.txt";

/// Lists the commands of the current binary.
pub(super) async fn list() -> anyhow::Result<String> {
    let (mut lines, mut pending) = (BTreeSet::new(), vec![String::new()]);
    while let Some(command) = pending.pop() {
        let help = run(Command::new(paths::binary()).args(command.split_whitespace()).arg("-h")).await?;
        let usage = help.lines().find(|line| line.starts_with("Usage:")).unwrap_or_default();
        let (before_options, rest) = help.split_once("\nOptions:\n").unwrap_or((&help, ""));
        if usage.contains("COMMAND") {
            let listing = before_options.split("\nArguments:\n").next().unwrap_or_default();
            let names = listing.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
            pending.extend(names.filter(|name| !["", "help"].contains(name)).map(|name| format!("{command} {name}")));
        }
        let required = usage.split(' ').filter(|word| word.starts_with('<') && *word != "<COMMAND>");
        // An option's long name starts in the seventh column.
        let options = rest.lines().filter_map(|line| line.get(6..)?.split([' ', '=', '[']).next());
        let options = options.filter(|word| word.starts_with("--") && *word != "--help");
        let words: Vec<&str> = required.chain(options).collect();
        lines.insert(format!("{}\n", format!("forebay{command}: {}", words.join(" ")).trim_end()));
    }
    Ok(lines.into_iter().collect())
}

/// Describes how the commands in `new` break scripts that were written for those in `old`.
fn compare(old: &str, new: &str) -> Vec<String> {
    let mut findings = Vec::new();
    for (command, old) in old.lines().filter_map(|line| line.split_once(':')) {
        let Some(new) = new.lines().find_map(|line| line.strip_prefix(command)?.strip_prefix(':')) else {
            findings.push(format!("`{command}` was removed"));
            continue;
        };
        if new.matches(" <").count() > old.matches(" <").count() {
            findings.push(format!("`{command}` requires another argument"));
        }
        let removed = old.split(' ').filter(|word| word.starts_with("--") && !new.split(' ').any(|new| new == *word));
        findings.extend(removed.map(|option| format!("`{command} {option}` was removed")));
    }
    findings
}

#[tokio::test]
async fn commands_only_grow() -> anyhow::Result<()> {
    let current = list().await?;
    for release in release::directories() {
        let findings = compare(&std::fs::read_to_string(release.join(FILE))?, &current);
        assert!(findings.is_empty(), "these changes break scripts written for {}: {findings:#?}", release.display());
    }
    Ok(())
}

#[test]
fn planted_changes_are_found() -> anyhow::Result<()> {
    let old = std::fs::read_to_string(release::directories()[0].join(FILE))?;
    for (from, to, expected) in [
        ("pack install:", "pack upload:", &["`forebay pack install` was removed"][..]),
        ("install: <FILE> --activate", "install: <FILE>", &["`forebay pack install --activate` was removed"]),
        ("install: <FILE>", "install: <FILE> <NAME>", &["`forebay pack install` requires another argument"]),
        ("install: <FILE>", "install: --later", &[]),
    ] {
        assert!(old.contains(from), "{from}");
        assert_eq!(compare(&old, &old.replace(from, to)), expected);
    }
    Ok(())
}
