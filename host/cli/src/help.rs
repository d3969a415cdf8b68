//! The overview that `forebay --help` prints. Clap cannot put subcommands under several headings by itself.

use std::fmt::Write;

use clap::Command;

/// The top-level commands by heading, in the order in which the help and the reference list them.
pub(super) const GROUPS: [(&str, &[&str]); 6] = [
    ("Getting started", &["demo", "pack", "dev"]),
    ("Everyday work", &["serve", "forward", "status", "event", "run", "message"]),
    ("Tenants and access", &["tenant", "app", "connection", "destination", "secret", "credential", "token", "audit"]),
    ("Troubleshooting", &["doctor", "routes", "record", "lane", "clock"]),
    ("Maintenance", &["backup", "restore", "rewind", "migrate", "shard", "cutover"]),
    ("Setup", &["config", "certify", "completions"]),
];

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failure
  2  invalid usage or configuration
  3  not found
  4  conflict with the object's current state
  5  host unreachable
  6  a comparison found a difference
  7  timed out while waiting";

/// Replaces the flat list of subcommands in the help of `forebay` with [`GROUPS`].
pub(super) fn with_overview(forebay: Command) -> Command {
    let header = forebay.get_styles().get_header();
    let literal = forebay.get_styles().get_literal();
    let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for name in names {
            let about = forebay.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:<12}{literal:#} {about}");
        }
    }
    let _ = writeln!(template, "\n{header}Options:{header:#}\n{{options}}\n\n{EXIT_CODES}");
    forebay.help_template(template)
}
