// Bundles a TypeScript or JavaScript module with the SDK, and snapshots it in QuickJS as a component.
//
// Usage, in the pack's directory: node build.js ENTRY CONTRACT_VERSION IMPORT...
// Reads `wit/`, `sdk/` and `manifest.json` next to this file, and writes `component.wasm` there.

import { readFile, writeFile } from "node:fs/promises";
import { SourceMap } from "node:module";
import { resolve } from "node:path";
import { fileURLToPath } from "node:url";

import { componentize } from "componentize-qjs";
import { build } from "esbuild";

import { selectFeatures } from "./select.js";
import { mapStack } from "./stack.js";

const [entry, version, ...imports] = process.argv.slice(2);
const here = fileURLToPath(new URL(".", import.meta.url));

const modules = {
  name: "forebay",
  setup({ onResolve, onLoad }) {
    onResolve({ filter: /^pack:entry$/ }, () => ({ path: entry }));
    onResolve({ filter: /^forebay-sdk$/ }, () => ({ path: `${here}sdk/index.ts` }));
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

/** Whether a file of the source map is generated, or belongs to the runtime or to the packages that it uses. */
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
    plugins: [...plugins, modules],
    bundle: true,
    format: "esm",
    target: "es2023",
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
    process.exit(1);
  });
}

const features = await selectFeatures(bundle);
if (features.names.length > 0) console.error(`including ${features.names.join(", ")}`);

const { outputFiles } = await bundle({
  entryPoints: [`${here}exports.js`],
  plugins: [features.plugin],
  // `__async` is esbuild's helper for `async` functions, and the first user of that name in the bundle.
  footer: { js: "__async = globalThis.forebayRunAsync;" },
  sourcemap: "external",
});
const output = (extension) => outputFiles.find(({ path }) => path.endsWith(extension)).text;
const sourceLines = tabulate(output(".js"), new SourceMap(JSON.parse(output(".map"))));

try {
  const { component } = await componentize({
    jsSource: `${output(".js")}globalThis.forebaySourceLines = ${JSON.stringify(sourceLines)};`,
    witPath: `${here}wit`,
    world: "pack",
    stubWasi: true,
    sync: true,
  });
  await writeFile(`${here}component.wasm`, component);
} catch (error) {
  console.error(mapStack(error.message.replace(/^.*module evaluation: /, ""), sourceLines));
  process.exit(1);
}
