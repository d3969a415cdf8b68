// Collects the licences of the third-party code in the binary. Prints them if it is run as a program.
//
// It searches the whole of each crate, because crates such as librocksdb-sys and libmimalloc-sys contain C libraries
// with other authors and licences than their manifests state.

import { execFileSync } from "node:child_process";
import * as fs from "node:fs";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";

const LICENCE_FILE = /(^|\/)(copying|copyright|licen[cs]e|notice|unlicense)[^/]*$/i;
const NOT_A_LICENCE = /\.(html|js|py|rs|sh|toml)$/;
const NOT_LINKED = /(^|\/)(benches|contrib|examples|programs|snappy|sqlcipher|tests)\//;
/** RocksDB and Zstandard offer the GPL as an alternative, which Forebay does not take. */
const GPL = /^\s*GNU (AFFERO )?GENERAL PUBLIC LICENSE/;

const INTRODUCTION = `Third-party software in the Forebay binary

Where software offers a choice of licences, Forebay uses it under a permissive one. In particular, it
uses RocksDB under Apache-2.0 and Zstandard under BSD-3-Clause. Besides the crates below, the binary
contains:

- the Rust standard library (MIT OR Apache-2.0), by the Rust Project Developers
- SQLite and the IANA time zone database, which are in the public domain
- on Linux, libstdc++ (GPL-3.0-or-later WITH GCC-exception-3.1), by the Free Software Foundation

A crate that has no licence file of its own is under the standard text of the licence that it names.`;

const root = fileURLToPath(new URL("../../..", import.meta.url));

function run(program, args) {
  return execFileSync(program, args, { cwd: root, encoding: "utf8", maxBuffer: Infinity });
}

/** Returns the metadata of the third-party crates that the package `name` of a workspace can link. */
function linkedCrates(manifest, name, target) {
  const options = ["--locked", "--quiet", "--format-version=1", "--manifest-path", manifest];
  const { packages, resolve } = JSON.parse(run("cargo", ["metadata", ...options, "--filter-platform", target]));
  const crates = new Map(packages.map((crate) => [crate.id, crate]));
  const dependencies = new Map(resolve.nodes.map((node) => [node.id, node.deps]));
  // The loop also visits what it adds.
  const linked = new Set([packages.find((crate) => crate.name === name)]);
  for (const { id } of linked) {
    for (const { pkg, dep_kinds } of dependencies.get(id)) {
      const isMacro = crates.get(pkg).targets.some(({ kind }) => kind.includes("proc-macro"));
      if (!isMacro && dep_kinds.some(({ kind }) => kind === null)) linked.add(crates.get(pkg));
    }
  }
  return [...linked].filter((crate) => crate.source);
}

function licenceFiles(directory) {
  const isLicence = (path) => LICENCE_FILE.test(path) && !NOT_A_LICENCE.test(path) && !NOT_LINKED.test(path);
  const paths = fs.readdirSync(directory, { recursive: true }).filter(isLicence);
  return paths.filter((path) => fs.statSync(join(directory, path)).isFile()).sort();
}

/** Returns a list of the crates, followed by each distinct licence text with the files that have it. */
export function notices() {
  const host = run("rustc", ["--print", "host-tuple"]).trim();
  // The second is the pack of `forebay demo`.
  const linked = [
    ...linkedCrates("Cargo.toml", "forebay", host),
    ...linkedCrates("guest-examples/Cargo.toml", "checkout", "wasm32-unknown-unknown"),
  ];
  const crates = new Map(linked.map((crate) => [`${crate.name} ${crate.version}`, crate]));

  const list = [];
  const filesByText = new Map();
  for (const title of [...crates.keys()].sort()) {
    const { license, authors, manifest_path } = crates.get(title);
    const names = authors.map((author) => author.replace(/ *<.*>/, "")).join(", ");
    list.push(`${title} (${license})${names && `, by ${names}`}`);
    const directory = dirname(manifest_path);
    for (const path of licenceFiles(directory)) {
      const text = fs.readFileSync(join(directory, path), "utf8").replaceAll("\r", "").trim();
      if (!GPL.test(text)) filesByText.set(text, [...(filesByText.get(text) ?? []), `${title}: ${path}`]);
    }
  }
  const texts = Array.from(filesByText, ([text, files]) => `${files.join("\n")}\n\n${text}`);
  return `${[INTRODUCTION, list.join("\n"), ...texts].join(`\n\n${"=".repeat(100)}\n\n`)}\n`;
}

if (fs.realpathSync(process.argv[1]) === fileURLToPath(import.meta.url)) process.stdout.write(notices());
