// node fixtures.js FOREBAY DIRECTORY
//
// Runs programs as fixtures, whose time is simulated. Each request must start and end at the same time as in Node.js.
// Each program then runs again, with attempts that fail where that must only delay it.

import { spawnSync } from "node:child_process";
import { cpSync, mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";

import { programs } from "./oracle.js";
import { compare, errorOf, fail, firstSeed, programCount } from "./report.js";

const [forebay, directory] = process.argv.slice(2);
/** The time at which a fixture begins. */
const START = "2023-11-14T22:13:20Z";
/** A pack can have 1,000 fixtures. */
const BATCH = 1_000;
/** The failed attempts of a request. Together, they usually take longer than the program's next timer. */
const FAILURES = 3;

const nameOf = ({ seed, isRetried }) => (isRetried ? `${seed}-retried` : `${seed}`);
const pathOf = (program, kind) => `${directory}/fixtures/${nameOf(program)}.${kind}.json`;

/** A request that is aborted before any time has passed is not sent. */
const isSent = ({ startedAt, abortedAt }) => abortedAt !== startedAt;

function stubsOf({ requests, isRetried }) {
  return requests.filter(isSent).flatMap(({ ms, status, text, mayFailAfter }) => {
    const failures = Array(isRetried && mayFailAfter > 0 ? FAILURES : 0);
    failures.fill({ status: 503, after: `${mayFailAfter}ms` });
    return [...failures, { status, body_text: text, after: `${ms}ms` }];
  });
}

function check(program) {
  const { events } = JSON.parse(readFileSync(pathOf(program, "expected")));
  const [{ steps = [], result, failure, waiting }] = events;
  const times = (start, end) => (program.isRetried ? {} : { start, end });
  const since = (time) => Date.parse(time) - Date.parse(START);
  const actual = steps
    .filter((step) => step.request && step.finished_at)
    .map(({ request, body, result, started_at = START, finished_at }) => {
      return { request, body, result, ...times(since(started_at), since(finished_at)) };
    });
  const expected = program.requests.filter(isSent).map(({ line, body, status, ms, startedAt, abortedAt }) => {
    const result = abortedAt === undefined ? `${status}` : "aborted";
    return { request: line, body, result, ...times(startedAt, abortedAt ?? startedAt + ms) };
  });
  const outcome = result ? { result } : { error: errorOf(failure ?? waiting) };
  const where = program.isRetried ? "in a fixture with retries" : "in a fixture";
  compare(program, where, { requests: actual, ...outcome }, { requests: expected, ...program.outcome });
}

function run(batch) {
  rmSync(`${directory}/fixtures`, { recursive: true, force: true });
  mkdirSync(`${directory}/fixtures`);
  for (const program of batch) {
    const body = { source: program.source, url: "https://api.test" };
    const fixture = { flow: "execute", body, responses: { api: stubsOf(program) } };
    writeFileSync(pathOf(program, "request"), JSON.stringify(fixture));
  }
  const command = ["pack", "test", directory, "--bless", "--json"];
  const { stdout, stderr } = spawnSync(forebay, command, { encoding: "utf8", maxBuffer: Infinity });
  if (!stdout) throw new Error(stderr);
  const reports = new Map(JSON.parse(stdout).fixtures.map((report) => [report.name, report]));
  for (const program of batch) {
    // A fixture is not blessed if it needs other stubs, or if its replay differs.
    const report = reports.get(nameOf(program));
    if (report.status === "blessed") check(program);
    else fail(program, "in its stubs or its replay", `${report.error}\n${report.diff}`);
  }
}

for (const name of ["pack.toml", "src"]) {
  cpSync(new URL(`../${name}`, import.meta.url), `${directory}/${name}`, { recursive: true });
}
const cases = (await programs(firstSeed, programCount(300), { timersFirst: false })).flatMap((program) => {
  // Nothing defines the winner if a request is aborted at the very time of its response.
  if (program.requests.some(({ startedAt, ms, abortedAt }) => abortedAt === startedAt + ms)) return [];
  const canFail = program.requests.some(({ mayFailAfter }) => mayFailAfter > 0);
  return (canFail ? [false, true] : [false]).map((isRetried) => ({ ...program, isRetried }));
});
while (cases.length > 0) run(cases.splice(0, BATCH));
