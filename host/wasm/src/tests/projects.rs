//! Builds packs within projects that are laid out as those of common frameworks are.
//!
//! Each file in `projects/` starts with a description. A line `-- PATH --` starts a file, and `-- PATH -> TARGET --` is a
//! symbolic link. The file `warnings` has the start of each expected warning. Most modules make their assertions at the
//! top level, which runs during the build, so that no machine code has to be compiled.

use std::fs;
use std::path::Path;

use forebay_builder::{BuildChecks, PackBuildOptions, build_pack};
use forebay_core::model::run_log::LogSegment;
use forebay_testkit::needs;

use super::*;

/// The keys that every `pack.toml` gets.
const MANIFEST: &str =
    "name = 'project'\nversion = '1'\nroutes = [{ path = 'project', verify = 'plain', dedup_key = 'none' }]\n";

/// Writes the files of a project, and returns the directory of its pack.
fn unpack(project: &str, root: &Path) -> PathBuf {
    let mut pack_dir = None;
    for section in project.split("\n-- ").skip(1) {
        let (header, text) = section.split_once(" --").unwrap();
        let (path, target) = header.split_once(" -> ").unwrap_or((header, ""));
        let file = root.join(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        let text = text.trim_start_matches('\n');
        if !target.is_empty() {
            std::os::unix::fs::symlink(target, file).unwrap();
        } else if file.ends_with("pack.toml") {
            fs::write(&file, format!("{MANIFEST}{text}")).unwrap();
            pack_dir = file.parent().map(Path::to_owned);
        } else {
            fs::write(file, text).unwrap();
        }
    }
    pack_dir.unwrap()
}

/// Returns the pack, or else the output of the build. A successful build must have the expected warnings.
fn try_build(project: &str) -> Result<PackFile, String> {
    try_build_with(project, &[])
}

/// Like [`try_build`], with further `files` in the pack's directory.
fn try_build_with(project: &str, files: &[(&str, Vec<u8>)]) -> Result<PackFile, String> {
    needs::declared("node");
    let root = tempfile::tempdir().unwrap();
    let dir = unpack(project, root.path());
    for (name, bytes) in files {
        fs::write(dir.join(name), bytes).unwrap();
    }
    let tools = forebay_builder::testing::tools_directory();
    let options =
        PackBuildOptions { dir: &dir, output: None, target_directory: Some(&tools), checks: BuildChecks::Types };
    let mut log = String::new();
    let result = build_pack(options, &mut |line| log.extend([line, "\n"]));
    let built = result.map_err(|error| format!("{log}{error}"))?;
    let expected = fs::read_to_string(root.path().join("warnings")).unwrap_or_default();
    let warnings = Vec::from_iter(log.lines().filter(|line| line.to_lowercase().contains("warning")));
    assert_eq!(warnings.len(), expected.lines().count(), "{log}");
    for (warning, start) in warnings.iter().zip(expected.lines()) {
        assert!(warning.starts_with(start), "{log}");
    }
    Ok(PackFile::parse(&fs::read(built.file).unwrap()).unwrap())
}

fn build(project: &str) -> PackFile {
    try_build(project).unwrap_or_else(|log| panic!("{log}"))
}

/// Returns the result and the log of a run.
async fn run(PackFile { manifest, component, .. }: PackFile) -> (Option<Bytes>, Vec<String>) {
    let log = LogBuffer::new(&manifest);
    let engine = TestEngine::start();
    let generation = engine.host.load(GenerationNumber(1), Arc::new(manifest), component).await.unwrap();
    let event = event("project", &[], "{}");
    let invocation = Invocation { log: Some(&log), ..Invocation::new(&event, 1) };
    let outcome = run_without_journal(&generation, invocation, &[], Deadline::after(LONG_TIMEOUT)).await;
    let lines = log.lines().into_segments().flat_map(LogSegment::into_lines).map(|(_, line)| line);
    (completed(outcome.unwrap()).result, lines.collect())
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "needs node"]
    fn preserved_jsx_base_url_and_text_files_work() {
        build(include_str!("projects/next.txt"));
    }

    #[test]
    #[ignore = "needs node"]
    fn legacy_decorators_and_removed_options_work() {
        build(include_str!("projects/nest.txt"));
    }

    /// The build warns where the author's code reads an environment variable.
    #[test]
    #[ignore = "needs node"]
    fn workspace_works_and_only_its_own_use_of_the_environment_is_reported() {
        build(include_str!("projects/workspace.txt"));
    }

    #[test]
    #[ignore = "needs node"]
    fn options_of_a_referenced_project_apply() {
        build(include_str!("projects/vite.txt"));
    }

    #[test]
    #[ignore = "needs node"]
    fn imported_text_is_decoded_or_refused() {
        let utf16 = |text: &str, to_bytes: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(to_bytes));
        let mut files = [
            ("a.sql", utf16("\u{feff}Zoë", u16::to_le_bytes)),
            ("b.txt", "\u{feff}Zoë".into()),
            ("c.yaml", utf16("\u{feff}Zoë", u16::to_be_bytes)),
            ("d.json", utf16("\u{feff}\"Zoë\"", u16::to_le_bytes)),
            ("e.json", "\u{feff}\"Zoë\"".into()),
        ];
        let project = include_str!("projects/encodings.txt");
        try_build_with(project, &files).unwrap_or_else(|log| panic!("{log}"));
        for undecodable in [b"Zo\xeb".to_vec(), utf16("Zoe", u16::to_le_bytes)] {
            files[0].1 = undecodable;
            let log = try_build_with(project, &files).err().unwrap();
            assert!(log.contains("a.sql is neither UTF-8 nor UTF-16"), "{log}");
        }
    }

    #[test]
    #[ignore = "needs node"]
    fn faults_of_a_project_are_reported_with_a_remedy() {
        let pack =
            "\n-- pack.toml --\nbuild = { kind = 'typescript' }\n-- a.yaml --\n-- src/pack.ts --\nimport '../a.yaml';";
        for (tsconfig, expected) in [
            (r#"{ "extends": "@repo/config" }"#, "which it extends: install the project's packages"),
            (r#"{ "extends": "./tsconfig.json" }"#, "tsconfig.json: it extends itself"),
            (r#"{ "extends": "./generated" }"#, "which it extends: correct the path"),
            (r#"{ "include": ["src"] "exclude": [] }"#, r#"Expected "," in JSON"#),
            ("{}", "add `?raw` to its path"),
        ] {
            let log = try_build(&format!("{pack}\n-- tsconfig.json --\n{tsconfig}")).err().unwrap();
            assert!(log.contains(expected), "{log}");
        }
    }

    #[tokio::test]
    #[ignore = "needs node"]
    async fn commonjs_module_runs_when_it_is_evaluated_in_each_call() {
        let (result, _) = run(build(include_str!("projects/express.txt"))).await;
        assert_eq!(result.unwrap(), "true");
    }

    #[tokio::test]
    #[ignore = "needs node"]
    async fn needs_of_common_packages_are_met() {
        let (_, log) = run(build(include_str!("projects/packages.txt"))).await;
        assert_eq!(log, ["de", "é"]);
    }
}
