// Stands in for the host's `log` in unit tests, and connects their `TestHost`s to the host that runs the pack.
//
// The tests run as a flow in the sandbox, so a `TestHost` sends its commands as a request to the reserved destination
// `test-host`.

import steps from "host:steps";

import { connection } from "../sdk/test-report.js";
import { decode, encode } from "../sdk/text.js";

const LOG_LINES_MAX = 100;

const ownLines = [];
/** The runs of each test host, as it has last reported them. */
const runsByHost = new Map();

/** Returns what the test has logged, and then what its flows have. */
export function logLines() {
  const lines = [...ownLines, ...[...runsByHost.values()].flat().flatMap((run) => run.log)];
  return lines.slice(0, LOG_LINES_MAX).map(([level, message]) => `${level}: ${message}`);
}

// The runner answers this step at once. See `test_host/sandbox.rs`.
connection.call = (message) => {
  const request = { method: "POST", path: "", headers: [], body: encode(JSON.stringify(message)) };
  steps.start({ tag: "request", val: { destination: "test-host", request, options: null } });
  const report = JSON.parse(decode(steps.next(null).outcome.val.body));
  if (report.runs) runsByHost.set(message.host, report.runs);
  return report;
};

export default {
  write(level, message) {
    if (ownLines.length < LOG_LINES_MAX) ownLines.push([level, message]);
  },
};
