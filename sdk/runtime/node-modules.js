// The esbuild plugin with which `build.js` resolves Node's built-in modules to the files in `node/`.
//
// The pack's own code cannot import the others. Its packages can, because many import more than they use. They get a
// module that has the real constants, and throws when anything else is used.

import { existsSync } from "node:fs";
import { createRequire, isBuiltin } from "node:module";
import { fileURLToPath } from "node:url";

const directory = fileURLToPath(new URL("node/", import.meta.url));

function remedy(name) {
  if (/^(http2|net|tls|dgram|dns)\b/.test(name)) return "use `fetch` or node:https, or configure the client to use one";
  if (/^fs\b/.test(name)) return "a pack has no files. Import data as JSON, or keep it in `ctx.state`";
  return "use a package that runs in browsers";
}

/** Returns the exports of one of Node's modules that are plain data. Packages often read them as they load. */
function constantsOf(name) {
  if (!isBuiltin(`node:${name}`)) return "{}";
  const descriptors = Object.entries(Object.getOwnPropertyDescriptors(createRequire(import.meta.url)(`node:${name}`)));
  const isConstant = ([key, { value }]) => /^([A-Z\d_]+|constants)$/.test(key) && value !== undefined;
  const entries = descriptors.filter(isConstant).map(([key, { value }]) => [key, value]);
  // Functions are left out.
  return JSON.stringify(Object.fromEntries(entries));
}

export const nodeModules = {
  name: "node-modules",
  setup({ onResolve, onLoad, resolve }) {
    // With a slash, this is a package that imitates the module with timers.
    onResolve({ filter: /^process\/(browser(\.js)?)?$/ }, () => ({ path: `${directory}process.cjs` }));

    onResolve({ filter: /^(node:)?\w+(\/\w+)?$/ }, async ({ path, importer, kind, resolveDir, pluginData }) => {
      // The module may be newer than the Node.js that builds the pack.
      if (!(isBuiltin(path) || path.startsWith("node:")) || pluginData) return undefined;
      const name = path.replace("node:", "");
      if (existsSync(`${directory}${name}.cjs`)) return { path: `${directory}${name}.cjs` };
      // A package may have installed a replacement, or have mapped the module to one in its `browser` field.
      const { errors } = await resolve(path, { importer, kind, resolveDir, pluginData: true });
      if (errors.length === 0) return undefined;
      if (importer.includes("/node_modules/")) return { path: name, namespace: "unsupported" };
      return { errors: [{ text: `node:${name} is not available in a pack: ${remedy(name)}` }] };
    });

    onResolve({ filter: /^constants:/ }, ({ path }) => ({ path: path.split(":")[1], namespace: "constants" }));
    onLoad({ filter: /./, namespace: "constants" }, ({ path }) => ({ contents: constantsOf(path), loader: "json" }));

    onLoad({ filter: /./, namespace: "unsupported" }, ({ path }) => {
      const args = [JSON.stringify(path), constantsOf(path), JSON.stringify(remedy(path))];
      return { contents: `module.exports = require("./unsupported.cjs")(${args.join()});`, resolveDir: directory };
    });
  },
};
