// The entry point of the component that holds a pack's unit tests, in place of `../exports.js`.
//
// With the input `null`, its flow lists the tests. With the index of one, it runs that test.

import { finishBuilding } from "../globals.js";

import "pack:features";

import { isDeferred, loadPack } from "pack:loader";

import { inspect } from "../console.js";
import { runJobs, unhandledRejections } from "../jobs.js";
import { decodeJson, encodeJson, toText } from "../sdk/text.js";
import { mapError, sourceFrames } from "../stack.js";
import { logLines } from "./host.js";
import { runTest, tests } from "./node-test.js";

/** Characters of one value or log line in the report. */
const TEXT_LENGTH_MAX = 2_000;

if (!isDeferred) load();
finishBuilding();

forebayEngine.flow = {
  prepare: () => ({ tag: "ok", val: [] }),
  run(event) {
    try {
      if (isDeferred) load();
      const index = decodeJson(event.body, "input");
      const value = encodeJson(index === null ? tests.map(summarize) : run(tests[index]));
      return { tag: "ok", val: { value, messages: [], timers: [], state: { tag: "keep" }, ignored: false } };
    } catch (error) {
      throw inspect(error);
    }
  },
};

function load() {
  loadPack();
  runJobs();
  for (const error of unhandledRejections()) throw error;
}

const shorten = (text) => toText(text.length > TEXT_LENGTH_MAX ? `${text.slice(0, TEXT_LENGTH_MAX)} ..` : text);

function summarize({ name, suites: [file, ...suites], isSkipped, declaration }) {
  return {
    name: toText([...suites.map((suite) => suite.name), name].join(" > ")),
    location: sourceFrames(declaration?.stack)[0]?.location ?? file.name,
    isSkipped,
  };
}

function run(test) {
  let errors;
  runTest(test).then(
    () => (errors = []),
    (error) => (errors = [error]),
  );
  runJobs();
  const failures = [...(errors ?? []), ...unhandledRejections()].map(explain);
  if (!errors) failures.push("the test awaits something that never happens; timers run only in a flow");
  return { error: failures[0] ?? null, log: logLines().map(shorten) };
}

function explain(error) {
  if (error?.code !== "ERR_ASSERTION" || error.operator === "fail") return shorten(inspect(error));
  const show = (value) => shorten(typeof value === "string" ? JSON.stringify(value) : inspect(value));
  const values = `\n  actual:   ${show(error.actual)}\n  expected: ${show(error.expected)}`;
  return shorten(error.message) + values + mapError(error);
}
