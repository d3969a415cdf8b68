//! Generates the command reference from the definitions of the commands, and checks that it is current.

use std::collections::BTreeMap;
use std::fmt::Write;

use clap::{Arg, Command, CommandFactory};
use expect_test::expect_file;

use super::documentation::root;
use crate::Cli;
use crate::client::HOST_OPTIONS;
use crate::help::GROUPS;

const REFERENCE: &str = "docs/reference/cli.md";
/// The line of [`REFERENCE`] after which everything is generated.
const MARKER: &str = "<!-- Generated from the help: run the tests of host/cli with UPDATE_EXPECT=1. -->\n";
const COLUMNS_MAX: usize = 100;
/// Options that are described once, each with a command that has it. Commands with the same text only name them.
const COMMON: [(&str, &str); 6] = [
    ("audit", "after"),
    ("audit", "limit"),
    ("migrate", "data"),
    ("migrate", "database-url"),
    ("migrate", "config"),
    ("dev", "target-directory"),
];

#[test]
fn reference_is_current() {
    let path = root().join(REFERENCE);
    let current = std::fs::read_to_string(&path).unwrap();
    let (introduction, _) = current.split_once(MARKER).unwrap();
    let mut forebay = Cli::command();
    forebay.build();
    let find = |name: &&str| forebay.find_subcommand(name).unwrap();
    let commands = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| *names).map(find));
    let common = Vec::from_iter(COMMON.iter().map(|(name, long)| {
        let arg = find(name).get_arguments().find(|arg| arg.get_long() == Some(*long));
        item(arg.unwrap())
    }));

    let mut page = Page { text: format!("{introduction}{MARKER}"), common, first_uses: BTreeMap::new() };
    page.block(&list(&options(find(&"status"), Some(HOST_OPTIONS))));
    page.block(&exceptions(&commands, "them", |arg| arg.get_help_heading() == Some(HOST_OPTIONS)));
    page.block("## Common options");
    page.block(&exceptions(&commands, "`--json`", |arg| arg.get_id() == "json"));
    page.block("Where a command only names one of these options, it has this meaning:");
    page.block(&page.common.concat());
    page.block("## Commands");
    page.block(&index(&commands));
    for (heading, names) in GROUPS {
        page.block(&format!("## {heading}"));
        names.iter().for_each(|name| page.command(find(name), "###"));
    }
    expect_file![path].assert_eq(&page.text);
}

struct Page {
    text: String,
    /// The descriptions of the [`COMMON`] options.
    common: Vec<String>,
    /// Each list of options under a heading of its own, and a link to the first command that has it.
    first_uses: BTreeMap<String, String>,
}

impl Page {
    fn block(&mut self, block: &str) {
        if !block.is_empty() {
            writeln!(self.text, "\n{}", block.trim_end()).unwrap();
        }
    }

    fn command(&mut self, command: &Command, level: &str) {
        self.block(&format!("{level} `{}`", command.get_bin_name().unwrap()));
        self.block(&paragraph(&format!("{}.", command.get_about().unwrap())));
        if !command.has_subcommands() {
            // Unless it names an option, the usage line says no more than the list of arguments.
            let usage = command.clone().render_usage().to_string();
            if usage.contains("--") {
                self.block(&format!("```text\n{}\n```", usage.trim_start_matches("Usage: ")));
            }
            self.arguments(command);
        }
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let lines = Vec::from_iter(help.lines());
        for lines in lines.chunk_by(|first, second| first.starts_with("  ") && second.starts_with("  ")) {
            if lines[0].starts_with("  ") {
                let code = Vec::from_iter(lines.iter().map(|line| &line[2..])).join("\n");
                self.block(&format!("```text\n{code}\n```"));
            } else {
                self.block(&paragraph(lines[0]));
            }
        }
        children(command).for_each(|child| self.command(child, "####"));
    }

    /// Lists the command's own arguments, and refers to those that it shares with others.
    fn arguments(&mut self, command: &Command) {
        let (common, mut own): (Vec<&Arg>, Vec<&Arg>) = options(command, None)
            .into_iter()
            .filter(|arg| arg.get_id() != "json")
            .partition(|arg| self.common.contains(&item(arg)));
        own.sort_by_key(|arg| !arg.is_positional());
        self.block(&list(&own));

        let mut shared = Vec::from_iter(common.iter().map(|arg| format!("`--{}`", arg.get_long().unwrap())));
        let mut headings = Vec::from_iter(command.get_arguments().filter_map(Arg::get_help_heading));
        headings.retain(|heading| *heading != HOST_OPTIONS);
        headings.sort_unstable();
        headings.dedup();
        for heading in headings {
            let items = list(&options(command, Some(heading)));
            if let Some(first) = self.first_uses.get(&items) {
                shared.push(format!("the {} of {first}", heading.to_lowercase()));
            } else {
                self.block(&format!("{heading}:\n\n{items}"));
                self.first_uses.insert(items, link(command));
            }
        }
        if !shared.is_empty() {
            self.block(&format!("Also takes {}.", enumeration(&shared)));
        }
    }
}

fn children(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|child| child.get_name() != "help")
}

/// Says which of `commands` and their subcommands lack an option that all others have.
fn exceptions(commands: &[&Command], option: &str, is_option: fn(&Arg) -> bool) -> String {
    let all = commands.iter().copied().flat_map(|command| std::iter::once(command).chain(children(command)));
    let lacking = all.filter(|command| !command.has_subcommands() && !command.get_arguments().any(is_option));
    let name = |command: &Command| format!("`{}`", command.get_bin_name().unwrap().trim_start_matches("forebay "));
    let names = Vec::from_iter(lacking.map(name));
    wrap(&format!("Every command takes {option}, except {}.", enumeration(&names)), "")
}

fn enumeration(items: &[String]) -> String {
    match items {
        [most @ .., last] if !most.is_empty() => format!("{} and {last}", most.join(", ")),
        _ => items.concat(),
    }
}

fn options<'c>(command: &'c Command, heading: Option<&str>) -> Vec<&'c Arg> {
    let is_listed = |arg: &&Arg| arg.get_help_heading() == heading && !arg.is_hide_set() && arg.get_id() != "help";
    command.get_arguments().filter(is_listed).collect()
}

fn link(command: &Command) -> String {
    let name = command.get_bin_name().unwrap();
    format!("[`{name}`](#{})", name.replace(' ', "-"))
}

fn index(commands: &[&Command]) -> String {
    let mut text = "| Command | Purpose |\n|---|---|\n".to_owned();
    for command in commands {
        let purpose = markdown(&command.get_about().unwrap().to_string());
        writeln!(text, "| {} | {purpose} |", link(command)).unwrap();
    }
    text
}

fn list(args: &[&Arg]) -> String {
    args.iter().copied().map(item).collect()
}

/// Describes an argument as an item of a list.
fn item(arg: &Arg) -> String {
    let mut description = format!("{}.", arg.get_help().unwrap());
    if arg.get_action().takes_values() {
        let values = Vec::from_iter(arg.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())));
        if values.len() > 1 {
            write!(description, " One of {}.", values.join(", ")).unwrap();
        }
        for default in arg.get_default_values() {
            write!(description, " Default: `{}`.", default.display()).unwrap();
        }
    }
    if let Some(variable) = arg.get_env() {
        write!(description, " Environment: `{}`.", variable.display()).unwrap();
    }
    wrap(&format!("- `{arg}`: {}", markdown(&description)), "  ") + "\n"
}

/// Converts a line of the help to Markdown, and wraps it.
fn paragraph(text: &str) -> String {
    wrap(&markdown(text), "")
}

/// Breaks `text` into lines, and starts all but the first with `indent`.
fn wrap(text: &str, indent: &str) -> String {
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        let line = lines.last_mut().unwrap();
        if line.is_empty() {
            line.push_str(word);
        } else if line.chars().count() + 1 + word.chars().count() <= COLUMNS_MAX {
            write!(line, " {word}").unwrap();
        } else {
            lines.push(format!("{indent}{word}"));
        }
    }
    lines.join("\n")
}

/// Formats as code the flags, variables and other words that Markdown would alter, unless they are code already.
fn markdown(text: &str) -> String {
    let word = |word: &str| {
        let core = word.trim_start_matches('(').trim_end_matches([')', ',', '.', ';', ':']);
        let is_code = core.starts_with("--") || core.contains(['*', '[', '<', '_', '=', '~']) || core == "''";
        if is_code { word.replacen(core, &format!("`{core}`"), 1) } else { word.to_owned() }
    };
    let part = |(index, part): (usize, &str)| match index % 2 {
        0 => Vec::from_iter(part.split(' ').map(word)).join(" "),
        _ => part.to_owned(),
    };
    Vec::from_iter(text.split('`').enumerate().map(part)).join("`")
}
