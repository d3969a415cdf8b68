// Exceptions to the rule that a package is bundled as for a browser.

import { createRequire } from "node:module";

/** Packages whose build for browsers needs a DOM or cannot read GitHub's keys, and whose build for Node.js works. */
const AS_FOR_NODE = ["@aws-sdk/xml-builder", "@azure/core-xml", "superagent", "universal-github-app-jwt"];

export const packages = {
  name: "packages",
  setup({ onResolve, onLoad }) {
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

    // The engine closes an iterator whose result has a getter that throws. If core-js sees that, it wraps `Map` and
    // `Set` in functions that node:util cannot extend, and replaces the `Promise.race` that withdraws waits.
    onLoad({ filter: /\/core-js(-pure)?\/internals\/check-correctness-of-iteration\.js$/ }, () => ({
      contents: "module.exports = () => true;",
    }));
  },
};
