// Compiles the TypeScript and Rust blocks of pages, with one run of each compiler.
//
// Each block becomes a file in which it keeps its line numbers. A fragment is wrapped in whatever it needs, and may use
// the names in given.ts or given.rs. A complete connector must import what it uses. An excerpt is left out, because it
// is compiled with its file.

import { execFile } from "node:child_process";
import { copyFileSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";

import { ROOT, parse } from "./markdown.js";

const HERE = join(ROOT, "tests/docs");

const TSCONFIG = {
  compilerOptions: {
    strict: true,
    noEmit: true,
    skipLibCheck: true,
    target: "es2024",
    lib: ["es2026", "webworker"],
    module: "preserve",
    moduleDetection: "force",
    types: ["node"],
    paths: {
      "forebay-sdk": [join(ROOT, "sdk/typescript/src/index.ts")],
      "forebay-sdk/client": [join(ROOT, "sdk/typescript/client/index.ts")],
      "eventsource-parser": [join(HERE, "node_modules/eventsource-parser/dist/index.d.ts")],
      "forebay-sdk/testing": [join(ROOT, "sdk/typescript/src/testing.ts")],
    },
  },
};

const CARGO_MANIFEST = `
[package]
name = "examples"
edition = "2024"

[lib]
path = "lib.rs"

[dependencies]
forebay-sdk = { path = ${JSON.stringify(join(ROOT, "sdk/rust"))} }
serde = { version = "1", features = ["derive"] }
serde_json = "1"

# As in guest-examples, whose compiled dependencies this reuses.
[profile.dev]
debug = false

[lints.rust]
unused = { level = "allow", priority = -1 }
unused_must_use = "deny"

[profile.dev.package.examples]
incremental = false

[workspace]
`;

/** Returns the number of TypeScript blocks, and the compiler's errors with the pages and lines that they refer to. */
export function checkTypeScript(pages) {
  const given = readFileSync(join(HERE, "given.ts"), "utf8");
  const exports = given.matchAll(/^export (?:declare const (\w+)|\{(?: default as)? (.+) \})/gm);
  const names = Array.from(exports, ([, name, list]) => name ?? list.split(", ")).flat();
  return compile(pages, "ts", async (directory, blocks) => {
    // Tests in the documentation import the connector from "./pack.js".
    writeFileSync(join(directory, "pack.ts"), given);
    writeFileSync(join(directory, "tsconfig.json"), JSON.stringify(TSCONFIG));
    symlinkSync(join(HERE, "node_modules"), join(directory, "node_modules"));
    for (const { name, line, text } of blocks) {
      const [before, body, after] = wrapTypeScript(text, names);
      writeFileSync(join(directory, `${name}.ts`), before + "\n".repeat(line) + body + after);
    }
    await promisify(execFile)(join(HERE, "node_modules/.bin/tsc"), ["--pretty", "false"], { cwd: directory });
  });
}

/** Returns what precedes a block, the block, and what follows it. */
function wrapTypeScript(text, names) {
  if (text.includes('from "forebay-sdk";') && text.includes("export default")) return ["", text, ""];
  const isDeclared = (name) => new RegExp(`^(import [^"]*|const )\\b${name}\\b`, "m").test(text);
  const imports = `import { ${names.filter((name) => !isDeclared(name))} } from "./pack.js";`;
  if (/^(import|export) /m.test(text)) return [imports, text, ""];
  if (/^\w+: /.test(text)) return [`${imports} connector({ async run() {},`, text, "});"];
  return [`${imports} async function fragment() {`, text, "}"];
}

/** Returns the number of Rust blocks, and the compiler's errors with the pages and lines that they refer to. */
export function checkRust(pages) {
  return compile(pages, "rust", async (directory, blocks) => {
    const given = readFileSync(join(HERE, "given.rs"), "utf8");
    const variables = given.match(/struct Variables[^}]*/)[0].match(/\w+(?=: )/g);
    writeFileSync(join(directory, "given.rs"), given);
    writeFileSync(join(directory, "Cargo.toml"), CARGO_MANIFEST);
    copyFileSync(join(ROOT, "guest-examples/Cargo.lock"), join(directory, "Cargo.lock"));
    writeFileSync(
      join(directory, "lib.rs"),
      ["given", ...blocks.map(({ name }) => name)].map((name) => `mod ${name};`).join("\n"),
    );
    for (const { name, line, text } of blocks) {
      const [before, body, after] = wrapRust(text, variables);
      writeFileSync(join(directory, `${name}.rs`), before + "\n".repeat(line) + body + after);
    }
    const target = process.env.FOREBAY_GUEST_TARGET_DIR ?? join(ROOT, "target/guests");
    const env = { ...process.env, CARGO_TARGET_DIR: target };
    await promisify(execFile)("cargo", ["check", "--tests", "--quiet", "--message-format=short"], {
      cwd: directory,
      env,
    });
  });
}

/** Returns what precedes a block, the block, and what follows it. */
function wrapRust(text, variables) {
  if (text.includes("export!(")) return ["", text, ""];
  const imports = "use crate::given::*;";
  const body = text.replaceAll("// …", "panic!()");
  const implemented = text.match(/^impl Connector for (\w+)/m)?.[1];
  if (implemented)
    return [text.includes(`struct ${implemented}`) ? imports : `${imports} struct ${implemented};`, body, ""];
  if (/^async fn run\(/m.test(text)) return [`${imports} struct Fragment; impl Connector for Fragment {`, body, "}"];
  const signature = `async fn fragment(Variables { ${variables} }: Variables<'_>) -> Result<(), Failure>`;
  return /^(#\[|(async )?fn )/.test(text)
    ? [imports, body, ""]
    : [`${imports} ${signature} { let _ = {`, body, "}; Ok(()) }"];
}

async function compile(pages, language, run) {
  const found = pages.flatMap(({ path, text }) => parse(text).map((block) => ({ ...block, path })));
  const blocks = found.filter((block, index) => block.language === language && found[index - 1]?.marker !== "excerpt");
  blocks.forEach((block, index) => (block.name = `block_${index}`));
  const directory = mkdtempSync(join(tmpdir(), "forebay-docs-"));
  try {
    await run(directory, blocks);
    return { count: blocks.length, errors: "" };
  } catch (error) {
    const output = `${error.stdout ?? ""}${error.stderr ?? ""}` || error.message;
    return { count: blocks.length, errors: output.replace(/block_(\d+)\.[rt]s/g, (_, index) => blocks[index].path) };
  } finally {
    rmSync(directory, { recursive: true, force: true });
  }
}
