// Bundles a TypeScript or JavaScript module with the SDK, and takes a snapshot of the engine that has evaluated it.
//
// `forebay pack build` runs this in Node.js. The *engine* is QuickJS, compiled to Wasm. The *snapshot* is its memory
// after the module's top-level code has run, from which every call of the pack then starts.
//
// Usage, in the pack's directory: node build.js ENTRY IMPORT...
// Reads `sdk/` and `manifest.json` next to this file, and writes the core module `pack.wasm` there. If the manifest
// lists `tests`, the module runs those files instead of the pack's flows. See testing/exports.js.
//
// This directory is TOOLS/WORK/node_modules/forebay, because esbuild applies no tsconfig.json within `node_modules`.
//
// Each line of standard input starts a build, which reuses what it can of the previous one. Its output ends with the
// line `forebay:built` or `forebay:failed`, and names each of the author's files in a line `forebay:input PATH`. The
// process ends with its input, so it does not outlive its parent.

import { readFileSync, rmSync, writeFileSync } from "node:fs";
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
import { decodedImports, rawImports } from "./text-files.js";
import { ConfigError, hasClassicJsx, readProject } from "./tsconfig.js";
import { missingMetadata, missingValues } from "./warnings.js";

const [entry, ...imports] = process.argv.slice(2);
const here = fileURLToPath(new URL(".", import.meta.url));
const workDir = resolve(here, "../..");
const toolsDir = dirname(workDir);
const { locales = [], tests = [] } = JSON.parse(readFileSync(`${here}manifest.json`, "utf8"));
const isTest = tests.length > 0;

/** The host's limit. See check.rs. */
const COMPONENT_BYTES_MAX = 64 * 1024 * 1024;

/** Maximum number of esbuild's errors or warnings to print. */
const MESSAGES_MAX = 10;

/** A mistake of the author's, which is reported without a stack. */
class BuildError extends Error {}

/** The esbuild plugin that provides `forebay-sdk`, and the host's interfaces as `host:NAME`. */
const modules = {
  name: "forebay",
  setup({ onResolve, onLoad }) {
    onResolve({ filter: /^forebay-sdk$/ }, () => ({ path: `${here}sdk/index.ts` }));
    onResolve({ filter: /^forebay-sdk\/testing$/ }, () => ({ path: `${here}sdk/testing.ts` }));
    const substitute = (filter, file) =>
      onResolve({ filter }, ({ importer }) => (isRuntime(importer) ? { path: here + file } : undefined));
    substitute(/^tr46$/, "idna.cjs");
    substitute(/^@exodus\/bytes\//, "query-encoding.cjs");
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
const isRuntime = (file) => /^\w+:/.test(file) || resolve(file).startsWith(toolsDir);

const isAuthors = (file) => !isRuntime(file) && !file.includes("node_modules/");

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
  const [scripts, packages] = [here, `${toolsDir}/node_modules`].map((directory) => relative(".", directory));
  for (const before of ["// ", '"']) {
    code = code.replaceAll(`${before}${scripts}/`, `${before}forebay/`).replaceAll(`${before}${packages}/`, before);
  }
  return code;
}

/**
 * Makes a default import of CommonJS what its types say in TypeScript: `exports.default`, if there is one.
 *
 * Under `"type": "module"`, esbuild follows Node.js, where it is all of `exports`, and passes 1 to its helper for that.
 */
function importAsTyped(code, map) {
  const lines = code.split("\n").map((text, line) =>
    text.replace(/__toESM\((require_[\w$]+\(\)), 1\)/g, (call, exports, column) => {
      const { originalSource = "" } = map.findEntry(line, column);
      const isTyped = /\.m?tsx?$/.test(originalSource) && isAuthors(originalSource);
      return isTyped ? `__toESM(${exports}, !("default" in Object(${exports})))` : call;
    }),
  );
  return lines.join("\n");
}

/** Tells the parent which files to watch, since some may be outside the pack's directory. */
function reportInputs(files) {
  for (const file of files) {
    if (file && isAuthors(file)) console.error(`forebay:input ${resolve(file)}`);
  }
}

/** Returns the files whose creation would fix an error of esbuild's, if it is about an import by path. */
function missingFiles({ text, location }) {
  const path = /^Could not resolve "([./].*)"$/.exec(text)?.[1];
  if (!path || !location) return [];
  const stem = resolve(dirname(location.file), path.replace(/\.js$/, ""));
  return ["", ".ts", ".tsx", ".js", "/index.ts", "/index.js"].map((suffix) => stem + suffix);
}

/** The pack's tsconfig.json, as of the current build. */
let project;

function readConfig() {
  const sources = new Set([resolve("tsconfig.json")]);
  try {
    project = readProject(entry, sources);
  } catch (error) {
    throw error instanceof ConfigError ? new BuildError(error.message) : error;
  } finally {
    reportInputs(sources);
  }
}

/** Returns the options for what esbuild does not take from the tsconfig.json that is nearest to each file. */
function projectOptions() {
  const { file, isReferenced, options } = project;
  return {
    tsconfig: isReferenced ? file : undefined,
    // This applies where `jsx` is missing, or is `preserve` because a framework compiles the elements.
    jsx: hasClassicJsx(options) ? "transform" : "automatic",
    // Builds for workers and edge runtimes use `fetch` and need no DOM. esbuild adds `browser` for other packages.
    conditions: ["worker", "edge-light", "module", ...(options.customConditions ?? [])],
  };
}

const contexts = new Set();
const format = async (messages, kind) => (await formatMessages(messages, { kind })).join("").trimEnd();

/**
 * Returns a function that bundles with the options that feature selection and the final build have in common. Further
 * calls parse only the files that have changed.
 */
function bundler({ plugins, ...options }) {
  const fixedOptions = {
    plugins: [
      ...plugins,
      ...(isTest ? [unitTests(tests)] : []),
      ...[modules, rawImports, decodedImports, nodeModules, packages],
    ],
    bundle: true,
    format: "esm",
    target: "es2023",
    // A file that a plugin resolves would be compiled without its tsconfig.json and package.json.
    alias: { "pack:entry": entry },
    loader: { ".js": "jsx" },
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
  };
  let current;
  async function rebuild() {
    const key = JSON.stringify(projectOptions());
    if (current?.key !== key) {
      if (contexts.delete(current)) await current.dispose();
      current = { key, ...(await context({ ...fixedOptions, ...projectOptions() })) };
      contexts.add(current);
    }
    return current.rebuild();
  }
  return () =>
    rebuild().catch(async (error) => {
      if (!error.errors) throw error;
      reportInputs(error.errors.flatMap((message) => [message.location?.file, ...missingFiles(message)]));
      let text = await format(error.errors.slice(0, MESSAGES_MAX), "error");
      if (/Could not resolve "[^./]/.test(text)) {
        text += "\nInstall npm packages with `npm install` in the pack's directory, and build those of a workspace.";
      }
      if (text.includes("No loader is configured")) {
        text += '\nTo import the text of a file, add `?raw` to its path: `import text from "./data.yaml?raw"`.';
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
      // As with `import`, the default export of CommonJS is all of `module.exports`.
      const load =
        isDeferred || isTest
          ? `export function loadPack() {
               const pack = require("pack:${isTest ? "tests" : "entry"}");
               return pack.__esModule ? pack : { default: pack };
             }`
          : 'import * as pack from "pack:entry"; export const loadPack = () => pack;';
      return { contents: `${load} export const isDeferred = ${isDeferred};`, resolveDir: here };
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
  const map = new SourceMap(JSON.parse(output(".js.map")));
  if (!isDeferred && !isTest) {
    const lines = [...missingValues(output(".js"), map, isAuthors), ...missingMetadata(output(".js"), project.options)];
    for (const line of lines) console.error(line);
  }
  const sourceMap = tabulate(output(".js"), map);
  const table = `globalThis.forebaySourceMap = ${JSON.stringify(sourceMap)};`;
  const { module, error = "" } = evaluate(table + anonymize(importAsTyped(output(".js"), map)));
  return { module, metafile, message: error.split(/\n +at /)[0].trimEnd(), frames: mapStack(error, sourceMap) };
}

async function build() {
  readConfig();
  const { names, pack } = await features.select();
  reportInputs(pack.files.filter((file) => file !== "<stdin>"));
  if (names.length > 0) console.error(`including the runtime's support for ${names.join(", ")}`);
  // Tests get no locale or time zone that the pack lacks.
  intl.setPack(pack);

  isDeferred = false;
  let result = await snapshot();
  // Top-level code that needs the host throws this marker. The pack is then built again, to run that code later.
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
process.on("exit", () => rmSync(workDir, { recursive: true, force: true }));
process.stderr.on("error", () => process.exit(1));
// esbuild is written in Go, and otherwise spends much of its time collecting garbage.
process.env.GOGC ??= "400";

const intl = intlData(locales, `${toolsDir}/intl-cache`);
const features = featureSelector(bundler, isTest ? ["pack:tests"] : []);
const bundle = bundler({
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
await Promise.all([...contexts].map(({ dispose }) => dispose()));
process.exit(0);
