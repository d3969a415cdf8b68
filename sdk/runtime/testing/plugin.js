// Turns the build of a pack into that of its unit tests.

import { resolve } from "node:path";
import { fileURLToPath } from "node:url";

const here = fileURLToPath(new URL(".", import.meta.url));

/** Returns an esbuild plugin that provides the test `files` as `pack:tests`, and the modules that only tests have. */
export function unitTests(files) {
  const load = (file) => `collect(${JSON.stringify(file)}, {}, () => void require(${JSON.stringify(resolve(file))}));`;
  const contents = ['import { collect } from "node:test";', ...files.map(load)].join("\n");
  return {
    name: "unit-tests",
    setup({ onResolve, onLoad }) {
      onResolve({ filter: /^pack:tests$/ }, ({ path }) => ({ path, namespace: "tests" }));
      onLoad({ filter: /./, namespace: "tests" }, () => ({ contents, resolveDir: here }));
      onResolve({ filter: /^node:test$/ }, () => ({ path: `${here}node-test.js` }));
      onResolve({ filter: /^host:log$/ }, () => ({ path: `${here}host.js` }));
    },
  };
}
