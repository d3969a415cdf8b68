//! Generates the command reference from the definitions of the commands, and checks that it is current.

use std::collections::BTreeMap;
use std::fmt::Write;

use clap::{Arg, Command, CommandFactory};
use expect_test::expect_file;

use super::documentation::root;
use crate::Cli;
use crate::client::CONNECTION_OPTIONS;
use crate::help::GROUPS;

const REFERENCE: &str = "docs/reference/cli.md";
/// The line of [`REFERENCE`] after which everything is generated.
const MARKER: &str = "<!-- Generated from the help: run the tests of host/cli with UPDATE_EXPECT=1. -->\n";
const COLUMNS_MAX: usize = 100;

#[test]
fn reference_is_current() {
    let path = root().join(REFERENCE);
    let current = std::fs::read_to_string(&path).unwrap();
    let (introduction, _) = current.split_once(MARKER).unwrap();
    let mut forebay = Cli::command();
    forebay.build();
    let find = |name: &&str| forebay.find_subcommand(name).unwrap();

    let mut page = Page { text: format!("{introduction}{MARKER}"), first_uses: BTreeMap::new() };
    page.block(&table("Option", &options(find(&"status"), Some(CONNECTION_OPTIONS))));
    page.block("## Commands");
    page.block(&index(GROUPS.iter().flat_map(|(_, names)| *names).map(find)));
    for (heading, names) in GROUPS {
        page.block(&format!("## {heading}"));
        names.iter().for_each(|name| page.command(find(name), "###"));
    }
    expect_file![path].assert_eq(&page.text);
}

struct Page {
    text: String,
    /// Each table of options under a heading of its own, and a link to the first command that has it.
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
        let children = || command.get_subcommands().filter(|child| child.get_name() != "help");
        if command.has_subcommands() {
            self.block(&index(children()));
        } else {
            let usage = command.clone().render_usage().to_string();
            self.block(&format!("```text\n{}\n```", usage.trim_start_matches("Usage: ")));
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
        children().for_each(|child| self.command(child, "####"));
    }

    /// Lists the command's own arguments, and refers to those that it shares with others.
    fn arguments(&mut self, command: &Command) {
        let (json, mut own): (Vec<_>, Vec<_>) =
            options(command, None).into_iter().partition(|arg| arg.get_id() == "json");
        own.sort_by_key(|arg| !arg.is_positional());
        self.block(&table("Argument", &own));

        let mut shared = Vec::new();
        let mut headings = Vec::from_iter(command.get_arguments().filter_map(Arg::get_help_heading));
        headings.sort_unstable();
        headings.dedup();
        for heading in headings {
            let (table, name) = (table(heading, &options(command, Some(heading))), heading.to_lowercase());
            if heading == CONNECTION_OPTIONS {
                shared.push(format!("the [{name}](#{})", name.replace(' ', "-")));
            } else if let Some(first) = self.first_uses.get(&table) {
                shared.push(format!("the {name} of {first}"));
            } else {
                self.block(&table);
                self.first_uses.insert(table, link(command));
            }
        }
        shared.extend(json.first().map(|_| "`--json`".to_owned()));
        match &shared[..] {
            [] => {}
            [only] => self.block(&format!("Also takes {only}.")),
            [most @ .., last] => self.block(&format!("Also takes {} and {last}.", most.join(",\n"))),
        }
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

fn index<'c>(commands: impl Iterator<Item = &'c Command>) -> String {
    let row =
        |command: &Command| format!("| {} | {} |\n", link(command), cell(&command.get_about().unwrap().to_string()));
    format!("| Command | Purpose |\n|---|---|\n{}", commands.map(row).collect::<String>())
}

fn table(heading: &str, args: &[&Arg]) -> String {
    if args.is_empty() {
        return String::new();
    }
    let mut text = format!("| {heading} | Description |\n|---|---|\n");
    for arg in args {
        let mut description = format!("{}.", arg.get_help().unwrap());
        if arg.get_action().takes_values() {
            let values =
                Vec::from_iter(arg.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())));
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
        writeln!(text, "| {} | {} |", cell(&format!("`{arg}`")), cell(&description)).unwrap();
    }
    text
}

fn cell(text: &str) -> String {
    markdown(text).replace('|', "\\|")
}

/// Converts a line of the help to Markdown, and wraps it.
fn paragraph(text: &str) -> String {
    let mut lines = vec![String::new()];
    for word in markdown(text).split_whitespace() {
        let line = lines.last_mut().unwrap();
        if line.is_empty() {
            line.push_str(word);
        } else if line.chars().count() + 1 + word.chars().count() <= COLUMNS_MAX {
            write!(line, " {word}").unwrap();
        } else {
            lines.push(word.to_owned());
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
