// Bundles a TypeScript or JavaScript module with the SDK, and takes a snapshot of the engine that has evaluated it.
//
// Usage, in the pack's directory: node build.js ENTRY IMPORT...
// Reads `sdk/` and `manifest.json` next to this file, and writes the core module `pack.wasm` there. If the manifest
// lists `tests`, the module runs those files instead of the pack's flows. See testing/exports.js.
//
// Each line of standard input starts a build, which reuses what it can of the previous one. Its output ends with the
// line `forebay:built` or `forebay:failed`, and names each of the author's files in a line `forebay:input PATH`. The
// process ends with its input, so it does not outlive its parent.

import { existsSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { SourceMap } from "node:module";
import { dirname, relative, resolve } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

import { context, formatMessages } from "esbuild";

import { evaluate } from "./engine.js";
import { intlData } from "./intl/extract/index.js";
import { nodeModules } from "./node-modules.js";
import { packages } from "./packages.js";
import { featureSelector } from "./select.js";
import { PAGE_LINES, mapStack } from "./stack.js";
import { unitTests } from "./testing/plugin.js";

const [entry, ...imports] = process.argv.slice(2);
const here = fileURLToPath(new URL(".", import.meta.url));
const { locales = [], tests = [] } = JSON.parse(readFileSync(`${here}manifest.json`, "utf8"));
const isTest = tests.length > 0;

/** The host's limit. See check.rs. */
const COMPONENT_BYTES_MAX = 64 * 1024 * 1024;

/** Maximum number of esbuild's errors or warnings to print. */
const MESSAGES_MAX = 10;

/** A mistake of the author's, which is reported without a stack. */
class BuildError extends Error {}

const modules = {
  name: "forebay",
  setup({ onResolve, onLoad }) {
    onResolve({ filter: /^pack:entry$/ }, () => ({ path: entry }));
    onResolve({ filter: /^forebay-sdk$/ }, () => ({ path: `${here}sdk/index.ts` }));
    onResolve({ filter: /^forebay-sdk\/testing$/ }, () => ({ path: `${here}sdk/testing.ts` }));
    onResolve({ filter: /^tr46$/ }, ({ importer }) => (isRuntime(importer) ? { path: `${here}idna.cjs` } : undefined));
    onResolve({ filter: /^host:/ }, ({ path }) => ({ path: path.slice("host:".length), namespace: "host" }));
    // The engine keeps the source of every function in its memory, which the host resets after each call.
    const ownFiles = new RegExp(`^${here.replace(/[$()*+.?[\\\]^{|}]/g, "\\$&")}.*\\.[jt]s$`);
    onLoad({ filter: ownFiles, namespace: "file" }, ({ path }) => ({
      contents: readFileSync(path, "utf8").replace(/^ *\/\*\*.*?\*\/$/gms, ""),
      loader: "ts",
    }));
    onLoad({ filter: /./, namespace: "host" }, ({ path }) => {
      if (imports.includes(path)) return { contents: `export default forebayEngine.${path};` };
      const message = JSON.stringify(`add "${path}" to \`imports\` in pack.toml`);
      return { contents: `export default new Proxy({}, { get() { throw new Error(${message}); } });` };
    });
  },
};

/** Whether a file is generated, or belongs to the runtime or to the packages that it uses. */
const isRuntime = (file) => /^\w+:/.test(file) || resolve(file).startsWith(resolve(here, ".."));

/** Reduces a source map to the table that stack.js describes, which is small enough to ship in the pack. */
function tabulate(code, map) {
  const files = [];
  const isOwn = new Map(map.payload.sources.map((file) => [file, !isRuntime(file)]));
  const lines = code.split("\n").map((text, line) => {
    const last = map.findEntry(line, text.length);
    if (last.generatedLine !== line || !isOwn.get(last.originalSource)) return "";
    // A minified package would need a point for each token, so a package gets one for each line.
    const tokens = last.originalSource.includes("node_modules/") ? /\S.*/g : /[\w$]+|\S/g;
    const points = new Map();
    for (const { index } of text.matchAll(tokens)) {
      const found = map.findEntry(line, index);
      const isUsable = found.generatedLine === line && isOwn.get(found.originalSource);
      const { generatedColumn, originalSource: file, originalLine, originalColumn } = isUsable ? found : last;
      if (!files.includes(file)) files.push(file);
      const shift = `${originalLine}:${originalColumn - generatedColumn}`;
      if (shift === [...points.values()].at(-1)) continue;
      points.set([generatedColumn + 1, files.indexOf(file), originalLine + 1, originalColumn + 1].join(":"), shift);
    }
    return [...points.keys()].join();
  });
  const pages = [];
  while (lines.length > 0) pages.push(lines.splice(0, PAGE_LINES).join(";"));
  return { files, pages };
}

/** Removes this directory and its packages from the names of modules, so that a pack does not contain their paths. */
function anonymize(code) {
  const [scripts, packages] = [here, `${here}../node_modules`].map((directory) => relative(".", directory));
  for (const before of ["// ", '"']) {
    code = code.replaceAll(`${before}${scripts}/`, `${before}forebay/`).replaceAll(`${before}${packages}/`, before);
  }
  return code;
}

/** Tells the parent which files to watch, since some may be outside the pack's directory. */
function reportInputs(files) {
  for (const file of files) {
    if (file && !isRuntime(file) && !file.includes("node_modules/")) console.error(`forebay:input ${resolve(file)}`);
  }
}

/** Returns the files whose creation would fix an error of esbuild's, if it is about an import by path. */
function missingFiles({ text, location }) {
  const path = /^Could not resolve "([./].*)"$/.exec(text)?.[1];
  if (!path || !location) return [];
  const stem = resolve(dirname(location.file), path.replace(/\.js$/, ""));
  return ["", ".ts", ".js", "/index.ts", "/index.js"].map((suffix) => stem + suffix);
}

/** Adds a tsconfig file to `files`, and those that it extends by path. */
function addConfigs(file, files) {
  if (files.has(file)) return files;
  files.add(file);
  // The format allows comments, so it cannot be parsed as JSON.
  const bases = existsSync(file) ? /"extends"\s*:\s*(\[[^\]]*|"[^"]*")/.exec(readFileSync(file, "utf8"))?.[1] : "";
  for (const [, base] of (bases ?? "").matchAll(/"([./][^"]*?)(?:\.json)?"/g)) {
    addConfigs(resolve(dirname(file), `${base}.json`), files);
  }
  return files;
}

const disposers = [];
const format = async (messages, kind) => (await formatMessages(messages, { kind })).join("").trimEnd();

/**
 * Returns a function that bundles with the options that feature selection and the final build have in common. Further
 * calls parse only the files that have changed.
 */
async function bundler({ plugins, ...options }) {
  const { rebuild, dispose } = await context({
    plugins: [...plugins, ...(isTest ? [unitTests(tests)] : []), modules, nodeModules, packages],
    bundle: true,
    format: "esm",
    target: "es2023",
    // Builds for workers and edge runtimes use `fetch` and need no DOM. esbuild adds `browser` for other packages.
    conditions: ["worker", "edge-light", "module"],
    define: { "process.env.NODE_ENV": '"production"', global: "globalThis" },
    // Bundling renames a class or function whose name is taken, and errors often report theirs as their type.
    keepNames: true,
    // A pack's modules may have to be evaluated within a call. See load-time.js.
    supported: { "top-level-await": false, "import-meta": false },
    logOverride: { "empty-import-meta": "silent" },
    logLevel: "silent",
    outfile: "bundle.js",
    write: false,
    ...options,
  });
  disposers.push(dispose);
  return () =>
    rebuild().catch(async (error) => {
      if (!error.errors) throw error;
      reportInputs(error.errors.flatMap((message) => [message.location?.file, ...missingFiles(message)]));
      let text = await format(error.errors.slice(0, MESSAGES_MAX), "error");
      if (/Could not resolve "[^./]/.test(text)) {
        text += "\nInstall npm packages with `npm install` in the pack's directory.";
      }
      if (text.includes("Top-level await")) {
        text += "\nA pack cannot wait while it loads: move the `await` into a flow.";
      }
      throw new BuildError(text);
    });
}

/** Whether the pack's module is evaluated on demand, instead of before the snapshot. See load-time.js. */
let isDeferred = false;

/** Provides the pack's module. */
const loader = {
  name: "loader",
  setup({ onResolve, onLoad }) {
    onResolve({ filter: /^pack:loader$/ }, ({ path }) => ({ path, namespace: "loader" }));
    onLoad({ filter: /./, namespace: "loader" }, () => {
      const load =
        isDeferred || isTest
          ? `export const loadPack = () => require("pack:${isTest ? "tests" : "entry"}");`
          : 'import * as pack from "pack:entry"; export const loadPack = () => pack;';
      return { contents: `${load} export const isDeferred = ${isDeferred};` };
    });
  },
};

/** Lists the packages that contribute most to the bundle, one per line. */
function largestPackages({ outputs }) {
  const sizes = new Map();
  for (const [file, { bytesInOutput }] of Object.entries(outputs["bundle.js"].inputs)) {
    if (isRuntime(file)) continue;
    const name = /.*node_modules\/((?:@[^/]+\/)?[^/]+)/.exec(file)?.[1] ?? "the pack's own modules";
    sizes.set(name, (sizes.get(name) ?? 0) + bytesInOutput);
  }
  const largest = [...sizes].sort(([, left], [, right]) => right - left).slice(0, 5);
  return largest.map(([name, bytes]) => `  ${name}: ${Math.ceil(bytes / 1024)} KiB`).join("\n");
}

/**
 * Returns the module and esbuild's metafile, or else the message and the source lines of the error that its
 * top-level code has thrown.
 */
async function snapshot() {
  const { outputFiles, metafile, warnings } = await bundle();
  if (warnings.length > 0 && !isDeferred) console.error(await format(warnings.slice(0, MESSAGES_MAX), "warning"));
  const output = (extension) => outputFiles.find(({ path }) => path.endsWith(extension)).text;
  const sourceMap = tabulate(output(".js"), new SourceMap(JSON.parse(output(".map"))));
  const table = `globalThis.forebaySourceMap = ${JSON.stringify(sourceMap)};`;
  const { module, error = "" } = evaluate(table + anonymize(output(".js")));
  return { module, metafile, message: error.split(/\n +at /)[0].trimEnd(), frames: mapStack(error, sourceMap) };
}

async function build() {
  reportInputs(addConfigs(resolve("tsconfig.json"), new Set()));
  const { names, pack } = await features.select();
  reportInputs(pack.files.filter((file) => file !== "<stdin>"));
  if (names.length > 0) console.error(`including the runtime's support for ${names.join(", ")}`);
  // Tests get no locale or time zone that the pack lacks.
  intl.setPack(pack);

  isDeferred = false;
  let result = await snapshot();
  const need = /forebay:needs-host\((.*?)\)/.exec(result.message)?.[1];
  if (need && !isTest) {
    console.error(
      `note: top-level code ${need}, so all of it will run at the start of every call instead of once, now. To make ` +
        `calls faster, move this into a flow, or load its package there with \`await import(..)\`:${result.frames}`,
    );
  }
  if (need) {
    isDeferred = true;
    result = await snapshot();
  }
  if (!result.module) throw new BuildError(result.message + result.frames);
  if (result.module.length > COMPONENT_BYTES_MAX) {
    throw new BuildError(
      `component is too large: ${result.module.length} bytes (maximum ${COMPONENT_BYTES_MAX}). Code takes about ` +
        `ten times its size, and most of it comes from:\n${largestPackages(result.metafile)}\nImport only the part ` +
        "of a package that you need, call the API with `fetch`, or keep less data at the top level.",
    );
  }
  writeFileSync(`${here}pack.wasm`, result.module);
}

// The parent cannot remove this directory if it has been killed.
process.on("exit", () => rmSync(here, { recursive: true, force: true }));
process.stderr.on("error", () => process.exit(1));
// esbuild is written in Go, and otherwise spends much of its time collecting garbage.
process.env.GOGC ??= "400";

const intl = intlData(locales, resolve(here, "../intl-cache"));
const features = await featureSelector(bundler, isTest ? ["pack:tests"] : []);
const bundle = await bundler({
  entryPoints: [`${here}${isTest ? "testing/" : ""}exports.js`],
  plugins: [features.plugin, intl.plugin, loader],
  sourcemap: "external",
  sourcesContent: false,
  metafile: true,
});

for await (const _ of createInterface({ input: process.stdin })) {
  try {
    await build();
    console.error("forebay:built");
  } catch (error) {
    // Any other error, such as the death of esbuild's process, could repeat. The next build starts a new script.
    if (!(error instanceof BuildError)) throw error;
    console.error(`${error.message}\nforebay:failed`);
  }
}
await Promise.all(disposers.map((dispose) => dispose()));
process.exit(0);
