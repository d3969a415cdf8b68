// Prints the results that Node.js gives, by subject and case. The arguments select subjects.
import subjects from "./cases/index.js";
import { runCases } from "./run.js";

const results = {};
for (const subject of process.argv.length > 2 ? process.argv.slice(2) : Object.keys(subjects)) {
  results[subject] = await runCases(subject);
}
console.log(JSON.stringify(results));
