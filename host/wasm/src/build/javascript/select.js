// Finds the features that a pack needs. See features.js.

import { dirname, resolve, sep } from "node:path";
import { fileURLToPath } from "node:url";

import { transform } from "esbuild";

import { FEATURES } from "./features.js";

const here = fileURLToPath(new URL(".", import.meta.url));

const lastPart = (name) => name.split(".").at(-1);
const WORDS = [...new Set(Object.values(FEATURES).flat().map(lastPart))];

/** Leaves out the SDK and the part of the runtime that every pack has. */
const withoutCore = {
  name: "without-core",
  setup({ onResolve }) {
    onResolve({ filter: /^forebay-sdk(\/testing)?$/ }, () => ({ external: true }));
    onResolve({ filter: /^intl:/ }, () => ({ external: true }));
    onResolve({ filter: /^\./ }, ({ path, resolveDir }) => {
      const directory = dirname(resolve(resolveDir, path)) + sep;
      return directory === here || directory === `${here}sdk${sep}` ? { external: true } : undefined;
    });
  },
};

/** Returns the words that `code` uses as a global variable, a property or a whole string. */
async function findWords(code) {
  // Defining a method is not a use of it. `Buffer` has its own `toLocaleString`, for example.
  const uses = code.replace(/(?<=\.prototype\.)\w+(?= = )/g, "_");
  const { code: marked, mangleCache: properties } = await transform(uses, {
    define: Object.fromEntries(WORDS.map((word) => [word, `forebayGlobal$${word}`])),
    mangleProps: new RegExp(`^(${WORDS.join("|").replaceAll("$", "\\$")})$`),
    mangleCache: {},
    minifyWhitespace: true,
    legalComments: "none",
  });
  const others = marked.match(/(?<=forebayGlobal\$)\w+|(?<=["`])\w+(?=["`])/g) ?? [];
  // esbuild's helpers count as words too.
  const helpers = code.match(/(?<=^var )__\w+/gm) ?? [];
  return new Set([...Object.keys(properties), ...others, ...helpers]);
}

/**
 * Returns the names of the features that the pack needs, a plugin that provides them as `pack:features`, and the
 * pack's own bundled code with the files that it was made from. The `otherModules` select features too.
 */
export async function selectFeatures(bundle, otherModules) {
  const imports = otherModules.map((name) => `import "${name}";`);
  const selected = new Set();
  let pack;
  for (let contents = 'export * as pack from "pack:entry";'; contents; ) {
    const { outputFiles, metafile } = await bundle({
      stdin: { contents, resolveDir: here },
      plugins: [withoutCore],
      // The final build reports the warnings.
      logLevel: "error",
      metafile: true,
    });
    pack ??= { code: outputFiles[0].text, files: Object.keys(metafile.inputs) };
    const words = await findWords(outputFiles[0].text);
    const isMentioned = (feature) => FEATURES[feature].some((name) => words.has(lastPart(name)));
    const added = Object.keys(FEATURES).filter((feature) => !selected.has(feature) && isMentioned(feature));
    for (const feature of added) selected.add(feature);
    // Unused exports count, so that a feature can name what the SDK's modules need.
    const exports = added.map((name) => `export * as "${name}" from "./features/${name}.js";`);
    contents = [...imports.splice(0), ...exports].join("\n");
  }

  const names = Object.keys(FEATURES).filter((feature) => selected.has(feature));
  const omitted = Object.keys(FEATURES)
    .flatMap((feature) => (selected.has(feature) ? [] : FEATURES[feature]))
    .filter((name) => !name.startsWith("."));
  const sources = {
    "pack:features": `import "pack:omitted";${names.map((name) => `import "./features/${name}.js";`).join("")}`,
    "pack:omitted": `import { omit } from "./install.js";\nomit(${JSON.stringify(omitted.join())});`,
  };
  const plugin = {
    name: "features",
    setup({ onResolve, onLoad }) {
      onResolve({ filter: /^pack:(features|omitted)$/ }, ({ path }) => ({ path, namespace: "generated" }));
      onLoad({ filter: /./, namespace: "generated" }, ({ path }) => ({ contents: sources[path], resolveDir: here }));
    },
  };
  return { names, plugin, pack };
}
