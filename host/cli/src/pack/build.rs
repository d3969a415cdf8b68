//! `forebay pack build`, which compiles a pack, and `forebay pack check`, which validates an existing pack file. Both
//! work without a host, and print the same summary.

use std::path::PathBuf;

use clap::Args;
use forebay_api::DeclaredDestination;
use forebay_builder::{BuildChecks, PackBuildOptions, build_pack};
use forebay_wasm::{PackReport, check_pack_file};
use serde::Serialize;

use super::{format_destination, refuse_directory};
use crate::exit::CliError;
use crate::output::{format_fields, join_any, optional, print, print_as};

pub(super) const BUILD_HELP: &str = "\
Rust packs require cargo; the wasm target is installed if missing. TypeScript packs require Node.js and npm, and \
access to the npm registry for the first build. Their types are checked, unless `build.check_types` is false in \
pack.toml. Compiler output is passed through.

Examples:
  forebay pack build
  forebay pack build packs/orders --output orders.fpk";

pub(super) const CHECK_HELP: &str = "\
Runs the same checks as a host with default limits: the manifest, the component's contract version, its imports and \
exports, and whether it compiles and starts within its limits. The imports list all of the pack's capabilities.

Examples:
  forebay pack check orders.fpk
  forebay pack check orders.fpk --json
  forebay pack check --schema > pack.schema.json

Exit code 1: the pack is invalid or incompatible with this version.";

#[derive(Debug, Args)]
pub(crate) struct BuildArguments {
    /// Directory containing pack.toml
    #[arg(value_name = "DIR", default_value = ".")]
    pub(super) dir: PathBuf,
    /// Output file; defaults to NAME-VERSION.fpk in the pack directory
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Build directory, which packs can share; defaults to ~/.cache/forebay, or target-guests for Rust
    #[arg(long, value_name = "DIR", env = "FOREBAY_GUEST_TARGET_DIR")]
    target_directory: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl BuildArguments {
    pub(super) fn options(&self, checks: BuildChecks) -> PackBuildOptions<'_> {
        let Self { dir, output, target_directory, .. } = self;
        let target_directory = target_directory.as_deref();
        PackBuildOptions { dir, output: output.as_deref(), target_directory, checks }
    }
}

#[derive(Debug, Args)]
pub(crate) struct CheckArguments {
    /// Pack file
    #[arg(value_name = "FILE", required_unless_present = "schema")]
    file: Option<PathBuf>,
    /// Print the JSON Schema that pack.toml is checked against, for editors
    #[arg(long, conflicts_with = "file")]
    schema: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Pack summary printed by both commands.
#[derive(Serialize)]
struct Report {
    name: String,
    version: String,
    file: String,
    file_bytes: usize,
    component_bytes: usize,
    sha256: String,
    routes: Vec<String>,
    destinations: Vec<DeclaredDestination>,
    /// Each reader, which fetches data in batches before flows start, and the destination that it calls.
    readers: Vec<String>,
    schedules: Vec<String>,
    /// Each app, and the flows that run when they connect or disconnect.
    connections: Vec<String>,
    /// The interfaces that the component imports, which are all that it can ask the host to do.
    imports: Vec<String>,
    exports: Vec<String>,
}

pub(super) fn build(args: &BuildArguments) -> Result<(), CliError> {
    let options = args.options(BuildChecks::All);
    let built =
        build_pack(options, &mut |line| eprintln!("{line}")).map_err(|error| CliError::Failed(error.to_string()))?;
    print_report(Report::new(&built.report, built.file.display().to_string()), args.json)
}

pub(super) async fn check(args: &CheckArguments) -> Result<(), CliError> {
    // Clap allows the file to be missing only with `--schema`.
    let Some(file) = &args.file else { return Ok(print(&format!("{:#}\n", *forebay_wasm::MANIFEST_SCHEMA))?) };
    refuse_directory(file)?;
    let report =
        check_pack_file(file).await.map_err(|error| CliError::Failed(format!("{}: {error}", file.display())))?;
    print_report(Report::new(&report, file.display().to_string()), args.json)
}

impl Report {
    fn new(report: &PackReport, file: String) -> Self {
        let manifest = &report.manifest;
        Self {
            name: manifest.name.to_string(),
            version: manifest.version.clone(),
            file,
            file_bytes: report.file_bytes,
            component_bytes: report.component_bytes,
            sha256: data_encoding::HEXLOWER.encode(&report.digest),
            routes: manifest.routes.iter().map(|route| route.path.to_string()).collect(),
            destinations: manifest.destinations.iter().map(Into::into).collect(),
            readers: manifest
                .readers
                .iter()
                .map(|reader| format!("{} from {}", reader.name, reader.destination))
                .collect(),
            schedules: manifest
                .schedules
                .iter()
                .map(|schedule| format!("{}: {}", schedule.name, schedule.cadence))
                .collect(),
            connections: manifest.connections.iter().map(ToString::to_string).collect(),
            imports: report.interfaces.imports.clone(),
            exports: report.interfaces.exports.clone(),
        }
    }
}

fn print_report(report: Report, json: bool) -> Result<(), CliError> {
    let text = format_fields(&[
        ("pack", Some(&format!("{} {}", report.name, report.version))),
        ("file", Some(&format!("{} ({} bytes)", report.file, report.file_bytes))),
        ("component", Some(&format!("{} bytes", report.component_bytes))),
        ("sha256", Some(&report.sha256)),
        ("routes", Some(&report.routes.join(", "))),
        ("destinations", Some(&Vec::from_iter(report.destinations.iter().map(format_destination)).join(", "))),
        ("readers", optional(&join_any(&report.readers, "; "))),
        ("schedules", optional(&join_any(&report.schedules, "; "))),
        ("connections", optional(&join_any(&report.connections, "; "))),
        ("imports", Some(&report.imports.join(", "))),
        ("exports", Some(&report.exports.join(", "))),
    ]);
    Ok(print_as(json, &report, &text)?)
}
