//! `forebay pack new`: scaffolds a pack project.
//!
//! The project is a renamed copy of the `hello` or `ts-hello` example. The SDK and the WIT contract, which defines the
//! WebAssembly interface between a pack and the host, are vendored from copies embedded in this binary. They therefore
//! match it, and need no registry.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use forebay_builder::TYPESCRIPT_SDK;
use forebay_core::model::names::PackName;
use serde::Serialize;

use crate::exit::CliError;
use crate::output::print_as;

pub(super) const HELP: &str = "\
The project contains a connector, its manifest, tests, fixtures and a copy of the SDK. Develop it with `forebay dev` \
and test it with `forebay pack test`. A TypeScript project needs only Node.js and npm.

Examples:
  forebay pack new orders && forebay dev orders
  forebay pack new orders --lang rust";

/// Example names to replace with the new pack's name.
const RUST_EXAMPLE_NAME: &str = "hello";
const TS_EXAMPLE_NAME: &str = "ts-hello";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Pack name, also used for its first route
    #[arg(value_name = "NAME")]
    name: PackName,
    /// Connector language
    #[arg(long, value_enum, default_value_t = Language::Ts)]
    lang: Language,
    /// Directory to create; defaults to NAME
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Supported guest languages.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Language {
    /// TypeScript (requires Node.js and npm)
    #[value(alias = "typescript")]
    Ts,
    /// Rust (requires cargo)
    Rust,
}

/// Output of `--json`.
#[derive(Serialize)]
struct Report {
    name: String,
    dir: String,
    files: Vec<String>,
}

/// Pairs each path in the new project with the contents of a file, whose path is relative to the repository's root.
macro_rules! embed_files {
    ($($path:literal <- $source:literal)+) => {
        [$(($path, include_str!(concat!("../../../../", $source)))),+]
    };
}

/// TypeScript template files, in which the example's name is replaced.
const TS_TEMPLATE: [(&str, &str); 8] = embed_files! {
    "pack.toml" <- "guest-examples/ts-hello/pack.toml"
    "README.md" <- "guest-examples/ts-hello/README.md"
    "src/pack.ts" <- "guest-examples/ts-hello/src/pack.ts"
    "src/pack.test.ts" <- "guest-examples/ts-hello/src/pack.test.ts"
    "fixtures/greeting.request.json" <- "guest-examples/ts-hello/fixtures/greeting.request.json"
    "fixtures/other.request.json" <- "guest-examples/ts-hello/fixtures/other.request.json"
    "fixtures/greeting.expected.json" <- "guest-examples/ts-hello/fixtures/greeting.expected.json"
    "fixtures/other.expected.json" <- "guest-examples/ts-hello/fixtures/other.expected.json"
};

/// Rust template files, in which the example's name is replaced.
const RUST_TEMPLATE: [(&str, &str); 9] = embed_files! {
    "pack.toml" <- "guest-examples/hello/pack.toml"
    "README.md" <- "guest-examples/hello/README.md"
    "src/lib.rs" <- "guest-examples/hello/src/lib.rs"
    "fixtures/reminder.request.json" <- "guest-examples/hello/fixtures/reminder.request.json"
    "fixtures/reminder.expected.json" <- "guest-examples/hello/fixtures/reminder.expected.json"
    "fixtures/greeting.request.json" <- "guest-examples/hello/fixtures/greeting.request.json"
    "fixtures/other.request.json" <- "guest-examples/hello/fixtures/other.request.json"
    "fixtures/greeting.expected.json" <- "guest-examples/hello/fixtures/greeting.expected.json"
    "fixtures/other.expected.json" <- "guest-examples/hello/fixtures/other.expected.json"
};

/// Files copied verbatim: the SDK, the WIT contract and the examples' lockfile.
const VENDORED_FILES: [(&str, &str); 42] = embed_files! {
    "Cargo.lock" <- "guest-examples/Cargo.lock"
    "forebay/sdk/wit/forebay-connector.wit" <- "wit/forebay-connector.wit"
    "forebay/sdk/src/bindings.rs" <- "sdk/rust/src/bindings.rs"
    "forebay/sdk/src/blob.rs" <- "sdk/rust/src/blob.rs"
    "forebay/sdk/src/body.rs" <- "sdk/rust/src/body.rs"
    "forebay/sdk/src/child.rs" <- "sdk/rust/src/child.rs"
    "forebay/sdk/src/client.rs" <- "sdk/rust/src/client.rs"
    "forebay/sdk/src/collect.rs" <- "sdk/rust/src/collect.rs"
    "forebay/sdk/src/combinators.rs" <- "sdk/rust/src/combinators.rs"
    "forebay/sdk/src/context.rs" <- "sdk/rust/src/context.rs"
    "forebay/sdk/src/decode.rs" <- "sdk/rust/src/decode.rs"
    "forebay/sdk/src/encode.rs" <- "sdk/rust/src/encode.rs"
    "forebay/sdk/src/event.rs" <- "sdk/rust/src/event.rs"
    "forebay/sdk/src/export.rs" <- "sdk/rust/src/export.rs"
    "forebay/sdk/src/failure.rs" <- "sdk/rust/src/failure.rs"
    "forebay/sdk/src/form.rs" <- "sdk/rust/src/form.rs"
    "forebay/sdk/src/host.rs" <- "sdk/rust/src/host.rs"
    "forebay/sdk/src/lib.rs" <- "sdk/rust/src/lib.rs"
    "forebay/sdk/src/multipart.rs" <- "sdk/rust/src/multipart.rs"
    "forebay/sdk/src/output.rs" <- "sdk/rust/src/output.rs"
    "forebay/sdk/src/reads.rs" <- "sdk/rust/src/reads.rs"
    "forebay/sdk/src/records.rs" <- "sdk/rust/src/records.rs"
    "forebay/sdk/src/request.rs" <- "sdk/rust/src/request.rs"
    "forebay/sdk/src/respond.rs" <- "sdk/rust/src/respond.rs"
    "forebay/sdk/src/response.rs" <- "sdk/rust/src/response.rs"
    "forebay/sdk/src/runtime.rs" <- "sdk/rust/src/runtime.rs"
    "forebay/sdk/src/scope.rs" <- "sdk/rust/src/scope.rs"
    "forebay/sdk/src/sql.rs" <- "sdk/rust/src/sql.rs"
    "forebay/sdk/src/step.rs" <- "sdk/rust/src/step.rs"
    "forebay/sdk/src/step/linger.rs" <- "sdk/rust/src/step/linger.rs"
    "forebay/sdk/src/sync.rs" <- "sdk/rust/src/sync.rs"
    "forebay/sdk/src/sync/clear.rs" <- "sdk/rust/src/sync/clear.rs"
    "forebay/sdk/src/sync/listing.rs" <- "sdk/rust/src/sync/listing.rs"
    "forebay/sdk/src/sync/round.rs" <- "sdk/rust/src/sync/round.rs"
    "forebay/sdk/src/sync/table.rs" <- "sdk/rust/src/sync/table.rs"
    "forebay/sdk/src/task.rs" <- "sdk/rust/src/task.rs"
    "forebay/sdk/src/testing.rs" <- "sdk/rust/src/testing.rs"
    "forebay/sdk/src/testing/native.rs" <- "sdk/rust/src/testing/native.rs"
    "forebay/sdk/src/testing/process.rs" <- "sdk/rust/src/testing/process.rs"
    "forebay/sdk/src/testing/report.rs" <- "sdk/rust/src/testing/report.rs"
    "forebay/sdk/src/time.rs" <- "sdk/rust/src/time.rs"
    "forebay/sdk/src/wait.rs" <- "sdk/rust/src/wait.rs"
};

const SDK_MANIFEST: &str = include_str!("../../../../sdk/rust/Cargo.toml");

const RUST_GITIGNORE: &str = "/target\n/target-guests\n/.forebay\n*.fpk\n";
const TS_GITIGNORE: &str = "/node_modules\n/.forebay\n/target-guests\n*.fpk\n";

/// The directories in which `npx` and `pnpm dlx` put a package that they have fetched for one command.
const TRANSIENT_DIRECTORIES: [&str; 2] = ["_npx", "dlx"];

const TSCONFIG: &str = r#"{
  "compilerOptions": {
    "strict": true,
    "noEmit": true,
    "skipLibCheck": true,
    "target": "es2024",
    "lib": ["es2026", "webworker"],
    "module": "preserve",
    "allowImportingTsExtensions": true,
    "types": ["node"],
    "paths": { "forebay-sdk": ["./forebay/sdk/index.ts"], "forebay-sdk/*": ["./forebay/sdk/*"] }
  },
  "include": ["src"]
}
"#;

pub(super) fn new(args: &Arguments) -> Result<(), CliError> {
    let Arguments { name, lang, dir, json } = args;
    let dir = dir.clone().unwrap_or_else(|| PathBuf::from(name.as_str()));
    let (files, source) = match lang {
        Language::Rust => (rust_project(name), "src/lib.rs"),
        Language::Ts => (ts_project(name, &std::env::current_exe().unwrap_or_default()), "src/pack.ts"),
    };
    write(&dir, &files).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            CliError::Conflict(format!("{} already exists: choose another directory with --dir", dir.display()))
        }
        _ => CliError::Failed(format!("failed to write {}: {error}", dir.display())),
    })?;
    let files = files.into_iter().map(|(path, _)| path).collect();
    let report = Report { name: name.to_string(), dir: dir.display().to_string(), files };
    let dir = dir.display();
    let text = format!("created {dir}; start editing at {dir}/{source}\nnext: cd {dir} && forebay dev\n");
    Ok(print_as(*json, &report, &text)?)
}

/// Returns the relative path and contents of each file in a TypeScript project, for the binary at `program`.
fn ts_project(name: &PackName, program: &Path) -> Vec<(String, String)> {
    let template = TS_TEMPLATE.iter().map(|(path, text)| ((*path).to_owned(), rename(text, TS_EXAMPLE_NAME, name)));
    let vendored = TYPESCRIPT_SDK.iter().map(|(file, text)| (format!("forebay/sdk/{file}"), (*text).to_owned()));
    let package = package_json(name, program);
    let fixed = [("package.json", package.as_str()), ("tsconfig.json", TSCONFIG), (".gitignore", TS_GITIGNORE)];
    template.chain(vendored).chain(fixed.map(|(path, text)| (path.to_owned(), text.to_owned()))).collect()
}

/// Renders `package.json`.
///
/// It depends on `forebay` only if `npx` or `pnpm dlx` has fetched this binary for one command. The project's scripts
/// would then not find it on the `PATH`, and the registry is known to have it. In any other case the registry may lack
/// the package, or have somebody else's under that name.
fn package_json(name: &PackName, program: &Path) -> String {
    let has = |name: &str| program.iter().any(|part| part == name);
    let is_transient = has("node_modules") && TRANSIENT_DIRECTORIES.into_iter().any(has);
    let forebay =
        if is_transient { format!("\n    \"forebay\": \"{}\",", env!("CARGO_PKG_VERSION")) } else { String::new() };
    format!(
        r#"{{
  "name": "{name}",
  "private": true,
  "type": "module",
  "scripts": {{
    "dev": "forebay dev",
    "test": "forebay pack test",
    "build": "forebay pack build"
  }},
  "devDependencies": {{
    "@types/node": "^26",{forebay}
    "typescript": "^7"
  }}
}}
"#
    )
}

/// Returns the relative path and contents of each file in a Rust project.
fn rust_project(name: &PackName) -> Vec<(String, String)> {
    let template = RUST_TEMPLATE.iter().map(|(path, text)| ((*path).to_owned(), rename(text, RUST_EXAMPLE_NAME, name)));
    let vendored = VENDORED_FILES.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned()));
    let generated = [
        ("Cargo.toml", crate_manifest(name)),
        ("forebay/sdk/Cargo.toml", sdk_manifest()),
        (".gitignore", RUST_GITIGNORE.to_owned()),
    ];
    template.chain(vendored).chain(generated.map(|(path, text)| (path.to_owned(), text))).collect()
}

/// Replaces `example` where it is a name: as a whole string literal, or at the end of a line (a title or URL).
fn rename(text: &str, example: &str, name: &PackName) -> String {
    text.replace(&format!("\"{example}\""), &format!("\"{name}\""))
        .replace(&format!("{example}\n"), &format!("{name}\n"))
}

/// Renders `Cargo.toml`. The `connector-` prefix avoids crate names that cargo reserves.
fn crate_manifest(name: &PackName) -> String {
    format!(
        r#"[package]
name = "connector-{name}"
version = "0.1.0"
edition = "2024"
publish = false

[lib]
crate-type = ["cdylib", "rlib"]

[dependencies]
forebay-sdk = {{ path = "forebay/sdk" }}
serde = {{ version = "1", features = ["derive"] }}
serde_json = "1"

[workspace]
members = ["forebay/sdk"]

# Optimize, but keep function names for readable trap backtraces.
[profile.release]
codegen-units = 1
lto = true
opt-level = 3
panic = "abort"
strip = "debuginfo"
"#
    )
}

/// Returns the SDK's manifest without its references to the examples workspace.
fn sdk_manifest() -> String {
    let package = SDK_MANIFEST.split("[lints]").next().unwrap_or(SDK_MANIFEST);
    let lines = package.lines().filter(|line| !line.starts_with("workspace = ") && !line.starts_with('#'));
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Writes the project. Fails if `dir` exists, so that nothing is overwritten.
fn write(dir: &Path, files: &[(String, String)]) -> io::Result<()> {
    fs::create_dir(dir)?;
    for (path, text) in files {
        let file = dir.join(path);
        if let Some(parent) = file.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::write(file, text)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vendors_every_sdk_source_file() {
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../../sdk/rust/");
        let (mut on_disk, mut directories) = (Vec::new(), vec!["src".to_owned()]);
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(format!("{root}{directory}")).unwrap().map(Result::unwrap) {
                let path = format!("{directory}/{}", entry.file_name().to_str().unwrap());
                if entry.path().is_dir() { directories.push(path) } else { on_disk.push(format!("forebay/sdk/{path}")) }
            }
        }
        let mut vendored: Vec<&str> =
            VENDORED_FILES.iter().map(|(path, _)| *path).filter(|path| path.starts_with("forebay/sdk/src/")).collect();
        on_disk.sort();
        vendored.sort_unstable();
        assert_eq!(vendored, on_disk, "update VENDORED_FILES");
    }

    #[test]
    fn sdk_manifest_has_no_workspace_references() {
        let manifest: toml::Table = sdk_manifest().parse().unwrap();
        assert!(!manifest.contains_key("lints") && !manifest["package"].as_table().unwrap().contains_key("workspace"));
        assert!(manifest["dependencies"].as_table().unwrap().contains_key("wit-bindgen"));
    }

    #[test]
    fn template_is_renamed_but_keeps_greeting() {
        let name = "7-orders".parse().unwrap();
        let projects = [
            (rust_project(&name), "src/lib.rs", "hello again, world"),
            (ts_project(&name, Path::new("forebay")), "src/pack.ts", "hello, ${subject}"),
        ];
        for (files, source, greeting) in projects {
            let text = |file_name: &str| &files.iter().find(|(path, _)| *path == file_name).unwrap().1;
            let manifest = forebay_wasm::parse_manifest(text("pack.toml")).unwrap();
            assert_eq!((manifest.name.as_str(), manifest.routes[0].path.as_str()), ("7-orders", "7-orders"));
            assert!(text("fixtures/greeting.request.json").contains("\"route\": \"7-orders\""));
            assert!(text("fixtures/greeting.expected.json").contains("hello, world"));
            assert!(!text("pack.toml").contains("hello") && !text("README.md").contains("hello"));
            assert!(text(source).contains(greeting), "{source}");
        }
    }

    #[test]
    fn project_depends_on_forebay_only_if_a_registry_has_just_provided_it() {
        let dependency = |program: &str| {
            let text = package_json(&"orders".parse().unwrap(), Path::new(program));
            serde_json::from_str::<serde_json::Value>(&text).unwrap()["devDependencies"].get("forebay").cloned()
        };
        assert_eq!(dependency("/usr/lib/node_modules/forebay-linux-x64/bin/forebay"), None);
        assert_eq!(dependency("/opt/dlx/forebay"), None);
        let from_npx = dependency("/cache/_npx/1f/node_modules/forebay-linux-x64/bin/forebay");
        assert_eq!(from_npx.unwrap(), env!("CARGO_PKG_VERSION"));
    }

    #[test]
    fn existing_directory_is_not_modified() {
        let dir = tempfile::tempdir().unwrap();
        let error = write(dir.path(), &rust_project(&"orders".parse().unwrap())).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
