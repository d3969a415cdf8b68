// Finds the *features* that a pack needs: the optional parts of the runtime, such as `URL`, which features.js lists.
//
// `build.js` calls this before each build. It bundles the pack's code without the runtime, and looks for the names of
// features in it. A feature can mention further ones, so this repeats until none is added.

import { readdirSync } from "node:fs";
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
    // Each match costs a round trip to esbuild's process.
    const filter = new RegExp(`^(\\.\\.?/)+(sdk/.*|${readdirSync(here).join("|")})$`);
    onResolve({ filter }, ({ path, resolveDir }) => {
      const directory = dirname(resolve(resolveDir, path)) + sep;
      return directory === here || directory === `${here}sdk${sep}` ? { external: true } : undefined;
    });
  },
};

/** Returns the words that `code` uses as a global variable, a property or a whole string. */
async function findWords(code) {
  // Defining a method is not a use of it. `Buffer` has its own `toLocaleString`, for example.
  const uses = code.replace(/(?<=\.prototype\.)\w+(?= = )/g, "_");
  // esbuild serves as the parser. `define` marks each use of a global, and `mangleCache` lists the properties.
  const { code: marked, mangleCache: properties } = await transform(uses, {
    define: Object.fromEntries(WORDS.map((word) => [word, `forebayGlobal$${word}`])),
    mangleProps: new RegExp(`^(${WORDS.join("|").replaceAll("$", "\\$")})$`),
    mangleCache: {},
    minifyWhitespace: true,
    legalComments: "none",
  });
  const others = marked.match(/(?<=forebayGlobal\$)\w+|(?<=["`])\w+(?=["`])/g) ?? [];
  return new Set([...Object.keys(properties), ...others]);
}

/**
 * Returns a `plugin` that provides the features as `pack:features`, and a function that selects them for the next
 * build. That returns their names, and the pack's own bundled code with the files that it was made from. The
 * `otherModules` select features too.
 */
export function featureSelector(bundler, otherModules) {
  const open = (contents) => bundler({ stdin: { contents, resolveDir: here }, plugins: [withoutCore], metafile: true });
  const bundlePack = open('export * as pack from "pack:entry";');
  const bundleOthers = open(otherModules.map((name) => `import "${name}";`).join(""));
  const bundledWords = async (bundle) => findWords((await bundle()).outputFiles[0].text);

  /** The words that a list of features uses, which never change. */
  const featureWords = new Map();
  function wordsOf(features) {
    // Unused exports count, so that a feature can name what the SDK's modules need.
    const contents = features.map((name) => `export * as "${name}" from "./features/${name}.js";`).join("\n");
    if (!featureWords.has(contents)) featureWords.set(contents, bundledWords(open(contents)));
    return featureWords.get(contents);
  }

  let names = [];
  async function select() {
    const { outputFiles, metafile } = await bundlePack();
    const pack = { code: outputFiles[0].text, files: Object.keys(metafile.inputs) };
    const selected = new Set();
    let words = new Set([...(await findWords(pack.code)), ...(await bundledWords(bundleOthers))]);
    for (;;) {
      const isMentioned = (feature) => FEATURES[feature].some((name) => words.has(lastPart(name)));
      const added = Object.keys(FEATURES).filter((feature) => !selected.has(feature) && isMentioned(feature));
      if (added.length === 0) break;
      for (const feature of added) selected.add(feature);
      words = await wordsOf(added);
    }
    names = Object.keys(FEATURES).filter((feature) => selected.has(feature));
    return { names, pack };
  }

  const plugin = {
    name: "features",
    setup({ onResolve, onLoad }) {
      onResolve({ filter: /^pack:(features|omitted)$/ }, ({ path }) => ({ path, namespace: "generated" }));
      onLoad({ filter: /./, namespace: "generated" }, ({ path }) => ({
        contents: generateModules(names)[path],
        resolveDir: here,
      }));
    },
  };
  return { select, plugin };
}

function generateModules(names) {
  const omitted = Object.keys(FEATURES)
    .flatMap((feature) => (names.includes(feature) ? [] : FEATURES[feature]))
    .filter((name) => !name.startsWith("."));
  return {
    "pack:features": `import "pack:omitted";${names.map((name) => `import "./features/${name}.js";`).join("")}`,
    "pack:omitted": `import { omit } from "./install.js";\nomit(${JSON.stringify(omitted.join())});`,
  };
}
