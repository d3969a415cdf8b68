// The esbuild plugin with the exceptions to the rule that `build.js` bundles an npm package as for a browser.

import { createHash } from "node:crypto";
import { existsSync, readFileSync, readdirSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join } from "node:path";

/** Packages whose build for Node.js works, while that for browsers needs a DOM, or lacks `Buffer` or GitHub's keys. */
const AS_FOR_NODE = [
  ...["@aws-sdk/xml-builder", "@azure/core-xml", "@mixmark-io/domino", "iconv-lite", "superagent", "turndown"],
  "universal-github-app-jwt",
];

/** The code of modules that would fail in a pack. */
const REPLACEMENTS = {
  // Next.js provides this marker, whose package throws unless it is told that it is on a server.
  "server-only": "",
  // This throws without a version of Node.js. Pug loads it to look for files, of which a pack has none.
  "is-core-module": "module.exports = () => false;",
  // `"jsx": "react-jsxdev"` selects this module, which is empty in React's build for production.
  "react/jsx-dev-runtime": 'export { Fragment, jsx as jsxDEV } from "react/jsx-runtime";',
};

/**
 * The SHA-256 digests of the two modules of json-with-bigint 3.5.14, which sdk/typescript/test/json-with-bigint.test.js
 * compares with their shortcut. Other versions may treat other values specially, so they are left as they are.
 */
const JSON_WITH_BIGINT = [
  "66211940f101071a362a64013422c233be840dab2fbf66407e855629009bcbfa",
  "b5dcbd2cdf094679a29649c9bf1eaf8c14f3102f2fbc37c30998b980e3658494",
];

/**
 * Octokit parses every response with that package, whose reviver takes 900 units of fuel per byte. The engine's reader
 * makes the same integers a `BigInt`. It takes UTF-8, which has no lone surrogates, and declines anything unusual.
 */
const JSON_SHORTCUT = `
  if (reviver === undefined && text.isWellFormed()) {
    const value = forebayEngine.decodePlainJson(forebayEngine.encodeUtf8(text));
    if (value !== undefined) return value;
  }`;

function addJsonShortcut({ path }) {
  const source = readFileSync(path, "utf8");
  if (!JSON_WITH_BIGINT.includes(createHash("sha256").update(source).digest("hex"))) return undefined;
  // No line is added, so that stacks still match the file.
  return { contents: source.replace("let reviverFailed = false;", `$&${JSON_SHORTCUT.replaceAll("\n", "")}`) };
}

/**
 * Registers the standard fonts in pdfkit's build for browsers, which leaves that to its user. Its build for Node.js
 * reads them from files.
 */
function addStandardFonts({ path }) {
  const source = readFileSync(path, "utf8");
  const fonts = join(dirname(path), "standard-fonts");
  if (!source.includes("const registerStdFonts") || !existsSync(fonts)) return undefined;
  const files = readdirSync(fonts).filter((file) => file.endsWith(".mjs")).sort();
  const imports = files.map((file, index) => `import standardFont${index} from "./standard-fonts/${file}";`);
  const names = files.map((_, index) => `standardFont${index}`);
  return { contents: `${source}\n${imports.join("")}registerStdFonts(${names.join()});` };
}

export const packages = {
  name: "packages",
  setup({ onResolve, onLoad, resolve }) {
    // Each match costs a round trip to esbuild's process, so relative paths match only if they name a package's root.
    const filter = new RegExp(`^(${AS_FOR_NODE.join("|")}|#.*|\\.\\./\\.\\.)$`);
    onResolve({ filter }, ({ path, importer }) => {
      const isListed = AS_FOR_NODE.some((name) => path === name || importer.includes(`/node_modules/${name}/`));
      if (!isListed) return undefined;
      try {
        return { path: createRequire(importer).resolve(path) };
      } catch {
        // esbuild explains what is missing.
        return undefined;
      }
    });

    // React 19 gives workers its build for browsers, which needs `MessageChannel`. React 18 has none for edge runtimes.
    onResolve({ filter: /^react-dom\/(server|static)(\.browser)?$/ }, async ({ path, kind, resolveDir }) => {
      const edge = await resolve(path.replace(/(\.browser)?$/, ".edge"), { kind, resolveDir });
      return edge.errors.length === 0 ? { path: edge.path } : undefined;
    });

    const replaced = new RegExp(`^(${Object.keys(REPLACEMENTS).join("|")})$`);
    onResolve({ filter: replaced }, ({ path, resolveDir }) => ({ path, namespace: "replaced", pluginData: resolveDir }));
    onLoad({ filter: /./, namespace: "replaced" }, ({ path, pluginData }) => ({
      contents: REPLACEMENTS[path],
      resolveDir: pluginData,
    }));

    // The engine closes an iterator whose result has a getter that throws. If core-js sees that, it wraps `Map` and
    // `Set` in functions that node:util cannot extend, and replaces the `Promise.race` that withdraws waits.
    onLoad({ filter: /\/core-js(-pure)?\/internals\/check-correctness-of-iteration\.js$/ }, () => ({
      contents: "module.exports = () => true;",
    }));

    onLoad({ filter: /\/json-with-bigint\.c?js$/ }, addJsonShortcut);
    onLoad({ filter: /\/pdfkit\/js\/pdfkit\.browser\.mjs$/ }, addStandardFonts);
  },
};
