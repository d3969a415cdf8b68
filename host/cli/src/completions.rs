//! `forebay completions`: prints a shell completion script.

use clap::{Args, Command};
use clap_complete::Shell;

use super::exit::CliError;
use super::output::print;

const EXAMPLES: &str = "\
Examples:
  forebay completions bash > ~/.local/share/bash-completion/completions/forebay
  forebay completions zsh > /usr/local/share/zsh/site-functions/_forebay
  forebay completions fish > ~/.config/fish/completions/forebay.fish";

/// Arguments for `forebay completions`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Arguments {
    /// Shell to write the script for
    shell: Shell,
}

pub(super) fn run(args: &Arguments, mut forebay: Command) -> Result<(), CliError> {
    // Use a buffer, because the generator panics on a broken pipe.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut forebay, "forebay", &mut script);
    Ok(print(&String::from_utf8_lossy(&script))?)
}
