// Bundles a TypeScript or JavaScript module with the SDK, and snapshots it in QuickJS as a component.
//
// Usage, in the pack's directory: node build.js ENTRY CONTRACT_VERSION IMPORT...
// Reads `wit/`, `sdk/` and `manifest.json` next to this file, and writes `component.wasm` there. If the manifest lists
// `tests`, the component runs those files instead of the pack's flows. See testing/exports.js.

import { readFile, writeFile } from "node:fs/promises";
import { SourceMap } from "node:module";
import { resolve } from "node:path";
import { fileURLToPath } from "node:url";

import { componentize } from "componentize-qjs";
import { build } from "esbuild";

import { intlData } from "./intl/extract/index.js";
import { nodeModules } from "./node-modules.js";
import { repair } from "./repair.js";
import { selectFeatures } from "./select.js";
import { mapStack } from "./stack.js";
import { unitTests } from "./testing/plugin.js";

const [entry, version, ...imports] = process.argv.slice(2);
const here = fileURLToPath(new URL(".", import.meta.url));
const { locales = [], tests = [] } = JSON.parse(await readFile(`${here}manifest.json`, "utf8"));
const isTest = tests.length > 0;

/** The host's limit. See check.rs. */
const COMPONENT_BYTES_MAX = 64 * 1024 * 1024;

const modules = {
  name: "forebay",
  setup({ onResolve, onLoad }) {
    onResolve({ filter: /^pack:entry$/ }, () => ({ path: entry }));
    onResolve({ filter: /^forebay-sdk$/ }, () => ({ path: `${here}sdk/index.ts` }));
    // A module of the SDK is bundled only if one of its exports is used.
    onResolve({ filter: /^\.\/[\w-]+\.js$/ }, ({ path, importer }) => {
      if (importer.startsWith(`${here}sdk`)) return { path: `${here}sdk/${path.slice(2, -3)}.ts`, sideEffects: false };
    });
    onResolve({ filter: /^tr46$/ }, ({ importer }) => (isRuntime(importer) ? { path: `${here}idna.cjs` } : undefined));
    onResolve({ filter: /^host:/ }, ({ path }) => {
      const name = path.slice("host:".length);
      return imports.includes(name)
        ? { path: `forebay:connector/${name}@${version}`, external: true }
        : { path: name, namespace: "undeclared" };
    });
    // The engine keeps the source of every function in its memory, which the host resets after each call.
    onLoad({ filter: /\.[jt]s$/, namespace: "file" }, async ({ path }) => {
      if (!path.startsWith(here)) return undefined;
      return { contents: (await readFile(path, "utf8")).replace(/^ *\/\*\*.*?\*\/$/gms, ""), loader: "ts" };
    });
    onLoad({ filter: /./, namespace: "undeclared" }, ({ path }) => {
      const message = JSON.stringify(`add "${path}" to \`imports\` in pack.toml`);
      return { contents: `export default new Proxy({}, { get() { throw new Error(${message}); } });` };
    });
  },
};

/** Whether a file is generated, or belongs to the runtime or to the packages that it uses. */
const isRuntime = (file) => /^\w+:/.test(file) || resolve(file).startsWith(resolve(here, ".."));

/** Reduces a source map to the table that `mapStack` needs, which is small enough to ship in the component. */
function tabulate(code, map) {
  const files = [];
  const lines = code.split("\n").map((text, line) => {
    const { generatedLine, originalSource: file, originalLine } = map.findEntry(line, text.length);
    if (generatedLine !== line || !file || isRuntime(file)) return "";
    if (!files.includes(file)) files.push(file);
    return `${files.indexOf(file)}:${originalLine + 1}`;
  });
  return { files, lines: lines.join() };
}

/** Bundles with the options that feature selection and the final build have in common. */
function bundle({ plugins, ...options }) {
  return build({
    plugins: [...plugins, ...(isTest ? [unitTests(tests, imports)] : []), modules, nodeModules],
    bundle: true,
    format: "esm",
    target: "es2023",
    // Builds for workers use `fetch` and need no DOM. esbuild adds `browser` for the packages that have none.
    conditions: ["worker", "module"],
    define: { "process.env.NODE_ENV": '"production"', global: "globalThis" },
    // See promise.js.
    supported: { "async-await": false, "async-generator": false, "for-await": false, "top-level-await": false },
    outfile: "bundle.js",
    write: false,
    ...options,
  }).catch((error) => {
    // esbuild has printed its own errors.
    if (!error.errors) throw error;
    if (error.message.includes("Could not resolve")) {
      console.error("Install npm packages with `npm install` in the pack's directory.");
    }
    if (error.message.includes("Top-level await")) {
      console.error("A pack cannot wait while it loads: move the `await` into a flow.");
    }
    process.exit(1);
  });
}

/** Provides the pack's module, which is evaluated either before the snapshot or on demand. See load-time.js. */
function loader({ isDeferred }) {
  const load =
    isDeferred || isTest
      ? `export const loadPack = () => require("pack:${isTest ? "tests" : "entry"}");`
      : 'import * as pack from "pack:entry"; export const loadPack = () => pack;';
  return {
    name: "loader",
    setup({ onResolve, onLoad }) {
      onResolve({ filter: /^pack:loader$/ }, ({ path }) => ({ path, namespace: "loader" }));
      onLoad({ filter: /./, namespace: "loader" }, () => ({
        contents: `${load} export const isDeferred = ${isDeferred};`,
      }));
    },
  };
}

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
 * Returns the component and esbuild's metafile, or else the message and the source lines of the error that its
 * top-level code has thrown.
 */
async function snapshot(plugins) {
  const { outputFiles, metafile } = await bundle({
    entryPoints: [`${here}${isTest ? "testing/" : ""}exports.js`],
    plugins,
    // `__async` is esbuild's helper for `async` functions, and the first user of that name in the bundle.
    footer: { js: "__async = globalThis.forebayRunAsync;" },
    sourcemap: "external",
    metafile: true,
  });
  const output = (extension) => outputFiles.find(({ path }) => path.endsWith(extension)).text;
  const map = new SourceMap(JSON.parse(output(".map")));
  const sourceLines = tabulate(output(".js"), map);
  const result = await componentize({
    jsSource: `globalThis.forebaySourceLines = ${JSON.stringify(sourceLines)};${repair(output(".js"), map)}`,
    witPath: `${here}wit`,
    world: "pack",
    stubWasi: true,
    sync: true,
  }).catch(({ message }) => ({
    // The stack follows the message, and repeats it.
    message: message.split(/\n +at /)[0].replace(/^.*module evaluation: (?:Error: ([^]*)\n(?=.*\1\s*$))?/, ""),
    frames: mapStack(message, sourceLines),
  }));
  return { ...result, metafile };
}

const features = await selectFeatures(bundle, isTest ? ["pack:tests"] : []);
if (features.names.length > 0) console.error(`including ${features.names.join(", ")}`);

// Tests get no locale or time zone that the pack lacks.
const intl = intlData(features.pack, locales, resolve(here, "../intl-cache"));

let result = await snapshot([features.plugin, intl, loader({ isDeferred: false })]);
const need = /forebay:needs-host\((.*?)\)/.exec(result.message)?.[1];
if (need && !isTest) {
  console.error(
    `note: top-level code ${need}, so all of it will run at the start of every call instead of once, now. To make ` +
      `calls faster, move this into a flow, or load its package there with \`await import(..)\`:${result.frames}`,
  );
}
if (need) result = await snapshot([features.plugin, intl, loader({ isDeferred: true })]);
if (!result.component) {
  console.error(result.message + result.frames);
  process.exit(1);
}
if (result.component.length > COMPONENT_BYTES_MAX) {
  console.error(
    `component is too large: ${result.component.length} bytes (maximum ${COMPONENT_BYTES_MAX}). Code takes about ten ` +
      `times its size, and most of it comes from:\n${largestPackages(result.metafile)}\n` +
      "Import only the part of a package that you need, call the API with `fetch`, or keep less data at the top level.",
  );
  process.exit(1);
}
await writeFile(`${here}component.wasm`, result.component);
