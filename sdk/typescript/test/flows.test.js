import { test } from "node:test";

import "./pack.js";
import { runTest, tests } from "./harness.js";

for (const name of tests.keys()) test(name, () => runTest(name));
