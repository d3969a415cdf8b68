// Exceptions to the rule that a package is bundled as for a browser.

import { createRequire } from "node:module";

/** Packages whose build for Node.js works, while that for browsers needs a DOM, or lacks `Buffer` or GitHub's keys. */
const AS_FOR_NODE = ["@aws-sdk/xml-builder", "@azure/core-xml", "iconv-lite", "superagent", "universal-github-app-jwt"];

/** The code of modules that would fail in a pack. */
const REPLACEMENTS = {
  // Next.js provides this marker, whose package throws unless it is told that it is on a server.
  "server-only": "",
  // This throws without a version of Node.js. Pug loads it to look for files, of which a pack has none.
  "is-core-module": "module.exports = () => false;",
  // `"jsx": "react-jsxdev"` selects this module, which is empty in React's build for production.
  "react/jsx-dev-runtime": 'export { Fragment, jsx as jsxDEV } from "react/jsx-runtime";',
};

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
  },
};
