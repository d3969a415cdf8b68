// Follows one page as a reader would, and prints each step with the time since the start and its own duration.

import { readFileSync } from "node:fs";
import { parseArgs } from "node:util";

import { follow } from "./reader.js";

const USAGE = "usage: node tests/docs/follow.js [--binary FILE] [--timeout SECONDS] PAGE";

try {
  const options = { binary: { type: "string" }, timeout: { type: "string" } };
  const { values, positionals } = parseArgs({ options, allowPositionals: true });
  if (positionals.length !== 1) throw new Error(USAGE);
  const [path] = positionals;
  const timeoutMs = values.timeout && values.timeout * 1000;
  await follow({ path, text: readFileSync(path, "utf8") }, { binary: values.binary, timeoutMs });
} catch (error) {
  console.error(error.message);
  process.exitCode = 1;
}
