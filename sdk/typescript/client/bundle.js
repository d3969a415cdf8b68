// Writes the client and its parser of server-sent events as one module, which a page can import without a bundler.
import { readFileSync } from "node:fs";

import { build } from "esbuild";

const licence = readFileSync(new URL("LICENSE", import.meta.resolve("eventsource-parser/package.json")), "utf8");

await build({
  absWorkingDir: import.meta.dirname,
  entryPoints: ["index.ts"],
  outfile: "../dist/client/index.js",
  bundle: true,
  format: "esm",
  tsconfigRaw: {},
  footer: { js: `/*! This file includes eventsource-parser.\n\n${licence}*/` },
});
