//! Checks the types of a TypeScript pack with the native compiler, while the pack is being bundled.
//!
//! `typescript/check.js` chooses the files and the options, and starts the compiler.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::Pid;
use tempfile::TempDir;

use crate::TYPESCRIPT_SDK;
use crate::npm::{Tools, access_error, write_files};
use forebay_wasm::LoadError;

const TOOLS: Tools = Tools {
    directory: "typescript",
    description: "the TypeScript compiler (40 MB)",
    package: include_str!("typescript/package.json"),
    lock: include_str!("typescript/package-lock.json"),
};

/// The launcher of the compiler, and the modules that it shares with the bundler.
const SCRIPTS: [(&str, &str); 4] = [
    ("package.json", r#"{ "type": "module" }"#),
    ("check.js", include_str!("typescript/check.js")),
    ("text-files.js", include_str!("../../../sdk/runtime/text-files.js")),
    ("tsconfig.js", include_str!("../../../sdk/runtime/tsconfig.js")),
];
const OUTPUT_FILE: &str = "diagnostics.txt";
const NICENESS: i32 = 15;

/// A running check. Dropping it waits for the compiler.
pub(crate) struct TypeCheck {
    compiler: Child,
    work_dir: TempDir,
}

impl TypeCheck {
    /// Starts to check the module `entry`. Both paths are absolute.
    pub(crate) fn start(
        pack_dir: &Path,
        entry: &Path,
        target_directory: &Path,
        progress: &mut dyn FnMut(&str),
    ) -> Result<Self, LoadError> {
        let work_dir = TOOLS.work_dir(target_directory, progress)?;
        let dir = work_dir.path();
        let io_error = access_error(work_dir.path());
        // The SDK need not satisfy the pack's options.
        let sdk = Vec::from_iter(TYPESCRIPT_SDK.iter().map(|(name, text)| (*name, format!("// @ts-nocheck\n{text}"))));
        write_files(&dir.join("node_modules/forebay-bundled-sdk"), &sdk).map_err(io_error)?;
        write_files(dir, &SCRIPTS).map_err(io_error)?;
        let output = File::create(dir.join(OUTPUT_FILE)).map_err(io_error)?;
        let compiler = Command::new("node")
            .arg(dir.join("check.js"))
            .arg(entry)
            // Paths in diagnostics are relative to the working directory.
            .current_dir(pack_dir)
            .stdin(Stdio::null())
            .stdout(output.try_clone().map_err(io_error)?)
            .stderr(output)
            .spawn()
            .map_err(|error| LoadError(format!("failed to run the TypeScript compiler: {error}")))?;
        Ok(Self { compiler, work_dir })
    }

    /// Lowers the check's CPU priority. Call it right after the start, so that the compiler inherits the priority from
    /// the launcher script.
    pub(crate) fn lower_priority(&self) {
        let _ = rustix::process::setpriority_process(Some(Pid::from_child(&self.compiler)), NICENESS);
    }

    /// Waits for the check, passes its diagnostics to `progress`, and returns whether the types are correct.
    pub(crate) fn wait(mut self, progress: &mut dyn FnMut(&str)) -> Result<bool, LoadError> {
        let io_error = access_error(self.work_dir.path());
        let status = self.compiler.wait().map_err(io_error)?;
        if status.success() {
            return Ok(true);
        }
        let output = std::fs::read(self.work_dir.path().join(OUTPUT_FILE)).map_err(io_error)?;
        let output = String::from_utf8_lossy(&output);
        output.lines().for_each(progress);
        // Ctrl-C, or a lack of memory, says nothing about the types.
        if !output.contains("error TS") {
            return Err(LoadError(format!("the TypeScript compiler ended early ({status})")));
        }
        Ok(false)
    }

    /// Like [`Self::wait`], but fails if the types are not correct.
    pub(crate) fn finish(self, progress: &mut dyn FnMut(&str)) -> Result<(), LoadError> {
        if self.wait(progress)? {
            return Ok(());
        }
        Err(LoadError(
            "the type check failed; see the errors above. To build without it, set `build.check_types = false` in \
             pack.toml"
                .to_owned(),
        ))
    }
}

impl Drop for TypeCheck {
    fn drop(&mut self) {
        // Killing the launcher would leave the compiler running.
        let _ = self.compiler.wait();
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use forebay_testkit::needs;

    use super::*;

    const MODULE: &str = r#"import { connector } from "forebay-sdk";
import { createHmac } from "node:crypto";
import { shout } from "shout";
import { answer } from "@/answer";
export default connector({
  async run(ctx) {
    const response = await fetch(new URL("https://example.com"), { body: Buffer.from(crypto.randomUUID()) });
    createHmac("sha256", shout(VERSION)).update((await response.json()).name);
    const first: number = [answer][0];
    ctx.sleep("long");
    return [first, document.title];
  },
});
"#;

    fn check(files: &[(&str, &str)]) -> String {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path().canonicalize().unwrap();
        let shared = [
            ("src/pack.ts", MODULE),
            ("src/pack.test.ts", "import 'a-test-framework';"),
            ("src/answer.ts", "export const answer = 42;"),
            ("src/globals.d.ts", "declare const VERSION: string;"),
            ("node_modules/shout/index.d.ts", "export function shout(text: string, broken?: Missing): string;"),
        ];
        write_files(&dir, &[&shared, files].concat()).unwrap();
        let check = TypeCheck::start(&dir, &dir.join("src/pack.ts"), &crate::testing::tools_directory(), &mut |_| {});
        let mut output = String::new();
        let error = check.unwrap().finish(&mut |line| output.extend([line, "\n"])).unwrap_err();
        assert!(error.0.contains("`build.check_types = false`"), "{error}");
        output
    }

    #[test]
    fn compiler_that_ends_without_diagnostics_has_found_no_type_error() {
        for (script, status) in [("kill -KILL $$", "SIGKILL"), ("exit 130", "130")] {
            let work_dir = tempfile::tempdir().unwrap();
            File::create(work_dir.path().join(OUTPUT_FILE)).unwrap();
            let compiler = Command::new("sh").args(["-c", script]).spawn().unwrap();
            let error = TypeCheck { compiler, work_dir }.wait(&mut |_| {}).unwrap_err();
            assert!(error.0.contains("ended early") && error.0.contains(status), "{error}");
        }
    }

    #[test]
    #[ignore = "needs node"]
    fn types_describe_the_sandbox_and_follow_the_packs_options() {
        needs::declared("node");
        expect![[r#"
            src/pack.ts(4,24): error TS2307: Cannot find module '@/answer' or its corresponding type declarations.
            src/pack.ts(10,15): error TS2345: Argument of type 'string' is not assignable to parameter of type 'Due'.
            src/pack.ts(11,20): error TS2584: Cannot find name 'document'. Do you need to change your target library? Try changing the 'lib' compiler option to include 'dom'.
        "#]].assert_eq(&check(&[]));
        let tsconfig = r#"{
            // Comments are allowed.
            "compilerOptions": {
                "noUncheckedIndexedAccess": true, "paths": { "@/*": ["./src/*"] }, "types": ["vitest/globals"],
                "module": "commonjs", "composite": true, "rootDir": "src", "outDir": "dist",
            },
            "include": ["src"],
        }"#;
        expect![[r#"
            src/pack.ts(9,11): error TS2322: Type 'number | undefined' is not assignable to type 'number'.
              Type 'undefined' is not assignable to type 'number'.
            src/pack.ts(10,15): error TS2345: Argument of type 'string' is not assignable to parameter of type 'Due'.
            src/pack.ts(11,20): error TS2584: Cannot find name 'document'. Do you need to change your target library? Try changing the 'lib' compiler option to include 'dom'.
        "#]].assert_eq(&check(&[("tsconfig.json", tsconfig)]));
    }
}
