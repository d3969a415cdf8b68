//! Checks that the help and every mention of a command in the repository agree with the parser.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use clap::{Command, CommandFactory};

use crate::Cli;
use crate::help::{GROUPS, with_overview};

/// Strings that start with `forebay`, but are labels for hashes and keys.
const LABELS: [&str; 4] = ["output 1", "encryption key", "fingerprint key", "key id"];

pub(super) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn overview_lists_every_command_once() {
    let forebay = Cli::command();
    let mut defined: Vec<&str> = forebay.get_subcommands().map(Command::get_name).collect();
    let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
    defined.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, defined);
    let help = with_overview(Cli::command()).render_help().to_string();
    assert!(help.contains("Everyday work:\n  serve        Run a host\n"), "{help}");
    assert!(help.lines().all(|line| line.chars().count() <= 100), "{help}");
}

#[test]
fn mentioned_commands_and_flags_exist() {
    let mut forebay = Cli::command();
    forebay.build();
    let (mut count, mut findings) = (0, String::new());
    for file in files(&root()) {
        let Ok(text) = fs::read_to_string(&file) else { continue };
        for words in mentions(&forebay, &text).into_iter().filter(|words| !LABELS.contains(&words.join(" ").as_str())) {
            count += 1;
            if let Err(word) = check(&forebay, &words) {
                let file = file.strip_prefix(root()).unwrap().display();
                writeln!(findings, "{file}: `{word}` in `{}`", words.join(" ")).unwrap();
            }
        }
    }
    assert!(findings.is_empty(), "unknown commands or flags:\n{findings}");
    assert!(count > 300, "only {count} mentions were found");
}

#[test]
fn wrong_mentions_are_detected() {
    let mut forebay = Cli::command();
    forebay.build();
    for (text, wrong) in [
        ("Run `forebay statistics` first.", "statistics"),
        ("See `event\nlist`.", "list"),
        ("$ forebay run list --status failed \\\n  --latest", "--latest"),
        ("forebay cutover start orders", "orders"),
        ("`forebay lane set ${name} paused${flag ? \"\" : \" \"}` or \"forebay lane set {lane} resume\"", "resume"),
    ] {
        let errors: Vec<_> = mentions(&forebay, text).iter().filter_map(|words| check(&forebay, words).err()).collect();
        assert_eq!(errors, [wrong], "{text}");
    }
}

/// Returns the repository's files, except for build output and those that name old or wrong commands on purpose.
pub(super) fn files(directory: &Path) -> Vec<PathBuf> {
    let is_skipped = |path: &PathBuf| {
        let skipped =
            ["target", "target-guests", "node_modules", ".git", "CHANGELOG.md", "cli/src/tests", "cli/src/tests.rs"];
        skipped.iter().any(|suffix| path.ends_with(suffix))
    };
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).filter(|path| !is_skipped(path));
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Finds command lines, and returns the words after `forebay` of each.
///
/// Between backticks, a command with subcommands may omit `forebay`, and the line may be wrapped.
fn mentions(forebay: &Command, text: &str) -> Vec<Vec<String>> {
    let text: String = text.split("\\\n").map(str::trim_start).collect();
    let groups: Vec<String> =
        forebay.get_subcommands().filter(|group| group.has_subcommands()).map(|group| format!("`{group}")).collect();
    let mut starts: Vec<(usize, bool)> = Vec::new();
    for (at, program) in text.match_indices("forebay ") {
        let line = text[..at].rsplit('\n').next().unwrap_or_default();
        let prefixes = ["`", "\"", "“", "$", "$ ", "$(", ": ", "See ", "&& ", "| "];
        // A line may also start with assignments to environment variables.
        if line.split_whitespace().all(|word| word.contains('=')) && (line.is_empty() || line.ends_with([' ', '\t']))
            || prefixes.iter().any(|prefix| line.ends_with(prefix))
        {
            starts.push((at + program.len(), line.ends_with('`')));
        }
    }
    for group in &groups {
        let is_whole = |at: &usize| text[at + group.len()..].starts_with([' ', '\n']);
        starts.extend(text.match_indices(group).map(|(at, _)| at).filter(is_whole).map(|at| (at + 1, true)));
    }
    let words = |(start, is_quoted): (usize, bool)| {
        let is_end = |character| "`\"”|#;&()\\".contains(character) || character == '\n' && !is_quoted;
        let line = text[start..].split(is_end).next().unwrap_or_default();
        // Three spaces separate an example from its description.
        let line = if is_quoted { line } else { line.split("   ").next().unwrap_or_default() };
        line.split_whitespace().map(|word| word.trim_end_matches(['.', ',']).to_owned()).collect()
    };
    starts.into_iter().map(words).collect()
}

/// Returns the first word that is not a subcommand, flag or permitted value.
///
/// A mention may be incomplete and contain placeholders, so missing arguments and words that are not plain lowercase
/// are accepted.
fn check(forebay: &Command, words: &[String]) -> Result<(), String> {
    let is_plain = |word: &str| word.chars().all(|character| character.is_ascii_lowercase() || character == '-');
    let (mut command, mut position, mut words) = (forebay, 0, words.iter());
    while let Some(word) = words.next() {
        let (argument, value) = if let Some(flag) = word.strip_prefix("--") {
            let name = flag.split(['=', '$', '{']).next().unwrap_or_default();
            let argument = command.get_arguments().find(|argument| argument.get_long() == Some(name)).ok_or(word)?;
            let has_value = argument.get_action().takes_values() && name == flag;
            (argument, has_value.then(|| words.next()).flatten())
        } else if let Some(argument) = command.get_positionals().nth(position) {
            position += 1;
            (argument, Some(word))
        } else if command.has_subcommands() && is_plain(word) {
            (command, position) = (command.find_subcommand(word).ok_or(word)?, 0);
            continue;
        } else if command.has_subcommands() {
            break;
        } else {
            continue;
        };
        let permitted = argument.get_possible_values();
        let is_permitted = |value: &str| permitted.is_empty() || permitted.iter().any(|one| one.matches(value, false));
        if let Some(value) = value.filter(|value| is_plain(value) && !is_permitted(value)) {
            return Err(value.clone());
        }
    }
    Ok(())
}
