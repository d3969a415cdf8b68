import assert from "node:assert/strict";
import { test } from "node:test";

import "./pack.js";
import { runTest, tests } from "./harness.js";

assert.ok(tests.size > 0, "the pack has registered no test");
for (const name of tests.keys()) test(name, () => runTest(name));
