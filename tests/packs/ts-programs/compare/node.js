// node node.js INPUT
//
// Runs a program with the real `fetch` and timers, and prints its outcome when Node.js has nothing left to do.

import { start } from "./oracle.js";

const outcome = start(JSON.parse(process.argv[2]));
process.on("exit", () => console.log(JSON.stringify(outcome())));
