//! Builds TypeScript and JavaScript packs. esbuild bundles the module with the SDK, and QuickJS evaluates the bundle.
//! The component is the engine of sdk/engine with a snapshot of its memory.
//!
//! The resulting component is untrusted and validated like any other.
//!
//! QuickJS is several times smaller as a component than SpiderMonkey, which shortens compilation and the reset between
//! calls. Signatures are compiled into the engine. Importing them from the host would be faster, but an upgrade of the
//! host could then change one during a journal replay.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, PipeReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use forebay_core::model::pack::Manifest;
use tempfile::TempDir;
use wasm_encoder::{CodeSection, ExportKind, ExportSection, Function, FunctionSection, TypeSection};
use wasmparser::FuncType;
use wit_component::ComponentEncoder;

use crate::canonicalize;
use crate::npm::{Tools, access_error, write_files};
use crate::wasi::imported_functions;
use forebay_wasm::Module;
use forebay_wasm::{LoadError, short_name};

const TOOLS: Tools = Tools {
    directory: "javascript",
    description: "esbuild and the runtime's libraries",
    package: include_str!("../../../sdk/runtime/package.json"),
    lock: include_str!("../../../sdk/runtime/package-lock.json"),
};

/// The build script, the engine and the runtime that it bundles.
const SCRIPTS: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/scripts.rs"));

/// Where the scripts are in the work directory. `sdk/runtime/build.js` explains why that is inside `node_modules`.
const SCRIPTS_DIRECTORY: &str = "node_modules/forebay";

/// Names and contents of the TypeScript SDK's source files.
pub const TYPESCRIPT_SDK: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/sdk.rs"));

/// Everything that a build depends on, besides the author's source files.
#[derive(Debug, PartialEq)]
pub(crate) struct Job {
    /// Absolute path of the pack's directory.
    pub(crate) pack_dir: PathBuf,
    /// Absolute path of the pack's module.
    pub(crate) entry: PathBuf,
    imports: BTreeSet<&'static str>,
    settings: serde_json::Value,
    has_tests: bool,
}

impl Job {
    /// Describes the build of a module. If there are `tests`, the component runs those files instead.
    pub(crate) fn new(
        manifest: &Manifest,
        pack_dir: &Path,
        module: &Module,
        tests: &[PathBuf],
    ) -> Result<Self, LoadError> {
        let pack_dir = canonicalize(pack_dir, "module")?;
        let entry = canonicalize(&pack_dir.join(&module.path), "module")?;
        let declared = manifest.imports.iter().map(|import| import.as_str());
        // Every pack may import these host interfaces without listing them in its manifest.
        let imports = declared.chain(["steps", "codecs", "diagnostics"]).collect();
        let mut settings = describe_manifest(manifest);
        settings["locales"] = module.locales.clone().into();
        settings["tests"] = tests.iter().map(|file| file.display().to_string()).collect();
        Ok(Self { pack_dir, entry, imports, settings, has_tests: !tests.is_empty() })
    }
}

/// Compiles modules to components. It keeps the build script running, which makes it faster to repeat a job.
#[derive(Debug, Default)]
pub struct Bundler {
    script: Option<Script>,
    /// The source files of all builds so far, without those of npm packages.
    pub inputs: BTreeSet<PathBuf>,
}

impl Bundler {
    /// Builds the component of `job`. The script of the previous call is reused if it has the same job.
    pub(crate) fn compile(
        &mut self,
        job: Job,
        tools_directory: &Path,
        progress: &mut dyn FnMut(&str),
    ) -> Result<Vec<u8>, LoadError> {
        self.script.take_if(|script| script.job != job || !script.is_usable());
        let script = match &mut self.script {
            Some(script) => script,
            None => self.script.insert(Script::start(job, tools_directory, progress)?),
        };
        progress("bundling the module and creating the engine snapshot");
        if !script.build(&mut self.inputs, progress).map_err(node_error)? {
            let Job { entry, has_tests, .. } = &script.job;
            let subject = if *has_tests { "the unit tests".to_owned() } else { entry.display().to_string() };
            return Err(LoadError(format!("failed to build {subject}; see the output above")));
        }
        let dir = script.work_dir.path().join(SCRIPTS_DIRECTORY);
        let module = std::fs::read(dir.join("pack.wasm")).map_err(access_error(&dir))?;
        componentize(&module, &script.job.imports)
            .map_err(|error| LoadError(format!("failed to componentize the engine: {error:#}")))
    }
}

/// A running `build.js`. Each line on its standard input starts a build. It reports on standard error, where lines that
/// start with `forebay:` name the source files and the result.
#[derive(Debug)]
struct Script {
    job: Job,
    node: Child,
    output: BufReader<PipeReader>,
    work_dir: TempDir,
}

impl Script {
    fn start(job: Job, tools_directory: &Path, progress: &mut dyn FnMut(&str)) -> Result<Self, LoadError> {
        let work_dir = TOOLS.work_dir(tools_directory, progress)?;
        let dir = &work_dir.path().join(SCRIPTS_DIRECTORY);
        let io_error = access_error(work_dir.path());
        write_files(dir, SCRIPTS).and_then(|()| write_files(&dir.join("sdk"), TYPESCRIPT_SDK)).map_err(io_error)?;
        std::fs::write(dir.join("manifest.json"), job.settings.to_string()).map_err(io_error)?;
        let (reader, writer) = io::pipe().map_err(node_error)?;
        let node = Command::new("node")
            // In KiB. The engine runs on this stack, and needs more of it before Node.js has optimized its code.
            .arg("--stack-size=4000")
            .arg(dir.join("build.js"))
            .arg(&job.entry)
            .args(&job.imports)
            // Paths in stack traces are relative to the working directory.
            .current_dir(&job.pack_dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(writer)
            .spawn()
            .map_err(node_error)?;
        Ok(Self { job, node, output: BufReader::new(reader), work_dir })
    }

    /// Returns `false` if the script has ended, or the user has cleared the cache that holds its files.
    fn is_usable(&mut self) -> bool {
        matches!(self.node.try_wait(), Ok(None))
            && self.work_dir.path().join(SCRIPTS_DIRECTORY).join("build.js").exists()
    }

    /// Builds once, and returns whether that has succeeded.
    fn build(&mut self, inputs: &mut BTreeSet<PathBuf>, progress: &mut dyn FnMut(&str)) -> io::Result<bool> {
        // The write fails only if the script has ended, and then its output says why.
        let _ = self.node.stdin.as_mut().expect("stdin is piped").write_all(b"\n");
        for line in (&mut self.output).split(b'\n') {
            match &*String::from_utf8_lossy(&line?) {
                "forebay:built" => return Ok(true),
                "forebay:failed" => return Ok(false),
                line => match line.strip_prefix("forebay:input ") {
                    Some(file) => inputs.extend([PathBuf::from(file)]),
                    None => progress(line),
                },
            }
        }
        progress(&format!("Node.js has ended unexpectedly ({})", self.node.wait()?));
        Ok(false)
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        // `wait` first closes the script's standard input, which makes the script exit.
        let _ = self.node.wait();
    }
}

fn node_error(error: io::Error) -> LoadError {
    LoadError(format!("failed to run node: {error}"))
}

/// Describes the flows that the module must export, which `exports.js` checks, and the URLs that `fetch` may reach.
fn describe_manifest(manifest: &Manifest) -> serde_json::Value {
    // Routes and schedules call the module's `run` export. A route with a `signal` does not, because its webhooks only
    // end the waits of existing runs. `needs_run` names the first user of `run`, for the error if it is missing.
    let routes = manifest.routes.iter().filter(|route| route.signal.is_none());
    let schedules = manifest.schedules.iter().map(|schedule| format!("the schedule `{}`", schedule.name));
    let needs_run = routes.map(|route| format!("the route `{}`", route.path)).chain(schedules).next();
    let flows = Vec::from_iter(manifest.all_flows().map(|flow| flow.as_str()));
    let urls = manifest.destinations.iter().filter_map(|destination| destination.url.as_ref());
    let base_urls = Vec::from_iter(urls.map(|url| url.to_string().trim_end_matches('/').to_owned()));
    serde_json::json!({ "runNeededBy": needs_run, "flows": flows, "baseUrls": base_urls })
}

/// Wraps the engine in a component that imports only the `declared` interfaces.
///
/// The engine imports all of them. Functions that trap stand in for the others, which the runtime never calls.
fn componentize(module: &[u8], declared: &BTreeSet<&str>) -> anyhow::Result<Vec<u8>> {
    let mut undeclared = imported_functions(module)?;
    undeclared.retain(|interface, _| !declared.contains(short_name(interface)));
    let mut encoder = ComponentEncoder::default();
    encoder.module(module)?;
    for (interface, functions) in undeclared {
        encoder.adapter(interface, &trapping_module(functions)?)?;
    }
    encoder.encode()
}

fn trapping_module(functions: BTreeMap<&str, FuncType>) -> anyhow::Result<Vec<u8>> {
    let mut types = TypeSection::new();
    let mut declarations = FunctionSection::new();
    let mut exports = ExportSection::new();
    let mut code = CodeSection::new();
    for (index, (name, signature)) in (0..).zip(functions) {
        types.ty().func_type(&signature.try_into()?);
        declarations.function(index);
        exports.export(name, ExportKind::Func, index);
        let mut body = Function::new([]);
        body.instructions().unreachable().end();
        code.function(&body);
    }
    let mut module = wasm_encoder::Module::new();
    module.section(&types).section(&declarations).section(&exports).section(&code);
    Ok(module.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_says_what_needs_run() {
        let needed_by = |keys: &str| {
            let manifest = forebay_wasm::parse_manifest(&format!("name = 'p'\nversion = '1'\n{keys}")).unwrap();
            describe_manifest(&manifest)["runNeededBy"].as_str().map(str::to_owned)
        };
        assert_eq!(needed_by("routes = [{ path = 'a', verify = 'plain' }]").unwrap(), "the route `a`");
        assert_eq!(needed_by("schedules = [{ name = 'b', every_seconds = 1 }]").unwrap(), "the schedule `b`");
        assert_eq!(needed_by("flows = ['c']"), None);
    }
}
