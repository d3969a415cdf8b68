//! `forebay config`: checks a configuration, or prints its reference or schema.

use std::io::{self, Write};
use std::path::PathBuf;

use clap::Args;
use forebay_core::health::Severity;
use forebay_server::{Sources, StartError, checks, reference};

use super::exit::CliError;
use super::output::print;

/// Arguments for `forebay config`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  forebay config --check /etc/forebay.toml\n  forebay config --reference | less")]
#[group(required = true, multiple = false)]
pub(super) struct Arguments {
    /// Validate a file, the environment and all referenced paths, as `forebay serve` would
    #[arg(long, value_name = "FILE")]
    check: Option<PathBuf>,
    /// Print the configuration reference as Markdown
    #[arg(long)]
    reference: bool,
    /// Print the JSON Schema of the configuration file, for editors
    #[arg(long)]
    schema: bool,
}

pub(super) fn run(args: Arguments) -> Result<(), CliError> {
    if args.schema {
        return Ok(print(&format!("{:#}\n", *forebay_config::SCHEMA))?);
    }
    let Some(file) = args.check else {
        return Ok(print(&reference())?);
    };
    let config = super::serve::load_config(Sources { file: Some(&file), ..Sources::from_environment() })?;
    let (failures, warnings): (Vec<_>, Vec<_>) =
        checks::configuration(&config).into_iter().partition(|finding| finding.severity >= Severity::Failure);
    for warning in warnings {
        writeln!(io::stderr(), "warning: {warning}")?;
    }
    if !failures.is_empty() {
        return Err(CliError::Usage(StartError::Configuration(failures).to_string()));
    }
    Ok(print(&format!("{} is valid\n", file.display()))?)
}
