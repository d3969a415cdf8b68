// Runs the fuzzers in fuzz/ and test262 on two builds of driver.c, and fails unless both print the same.
//
//   node tests/engine/compare.js UNPATCHED PATCHED
//
// TEST262 names a checkout of tc39/test262. SEED repeats a round, and ONLY is a regular expression for the paths of the
// fuzzers and tests to run. sdk/engine/README.md says when to run this.

const { execFile } = require("node:child_process");
const { createHash, randomInt } = require("node:crypto");
const { readFileSync, readdirSync } = require("node:fs");
const { availableParallelism } = require("node:os");
const { join, resolve } = require("node:path");

const SEEDS_PER_FUZZER = 200;
const TESTS_PER_BATCH = 100;
const FINDINGS_SHOWN = 20;

/** QuickJS implements neither `Intl` nor `Temporal`. Fixtures are only imported by tests. */
const NOT_RUN = /^test\/intl402\/|\/Temporal\/|_FIXTURE/;

/** If fewer tests pass without the patches, the driver is broken, and equal results would prove nothing. */
const PASSING_SHARE_MIN = 0.9;

const [unpatched, patched] = process.argv.slice(2).map((path) => resolve(path));
const test262 = process.env.TEST262;
const seed = Number(process.env.SEED || randomInt(1e6));
const only = new RegExp(process.env.ONLY ?? "");

/** Returns a number below `limit` that depends only on the seed and on `key`. */
const choose = (limit, key) => createHash("sha256").update(`${seed} ${key}`).digest().readUInt32BE() % limit;

// A batch has the commands for one process of the driver, and either a `fuzzer` or `tests`.

function fuzzerBatches() {
  const directory = join(__dirname, "fuzz");
  const paths = readdirSync(directory).map((name) => join(directory, name));
  return paths
    .filter((path) => only.test(path))
    .map((path) => {
      const seeds = Array.from({ length: SEEDS_PER_FUZZER }, (_, index) => seed * SEEDS_PER_FUZZER + index);
      return { fuzzer: path, commands: [`load ${path}`, "freeze", ...seeds.map((seed) => `fuzz ${seed}`)] };
    });
}

/** Reads a list from the YAML at the start of a test, in either of its notations. */
function list(metadata, key) {
  const pattern = new RegExp(`^\\s*${key}:\\s*(?:\\[([^\\]]*)\\]|((?:^ *- .*\\s)+))`, "m");
  const [, inline, block] = metadata.match(pattern) ?? [];
  return (inline ?? block ?? "").match(/\w[\w./-]*/g) ?? [];
}

/** Returns where a statement seems to begin, no later than the first assertion. The heap is frozen there. */
function chooseOffset(path, text) {
  const metadataEnd = text.indexOf("---*/");
  const offsets = [];
  let previous = "";
  for (const { 0: line, index } of text.matchAll(/^.+/gm)) {
    if (line.startsWith("//")) continue;
    const isStatement = /^[\w$]/.test(line) && /[;}]$/.test(previous) && index > metadataEnd;
    previous = line;
    if (!isStatement) continue;
    offsets.push(index);
    if (/^(assert|verify)/.test(line)) break;
  }
  return offsets.length > 0 ? offsets[choose(offsets.length, path)] : 0;
}

function readTest(path) {
  // In Latin-1, an index is an offset in bytes.
  const text = readFileSync(join(test262, path), "latin1");
  const metadata = text.slice(text.indexOf("/*---"), text.indexOf("---*/"));
  const flags = list(metadata, "flags");
  const isAsync = flags.includes("async");
  const harness = flags.includes("raw") ? [] : ["assert.js", "sta.js", ...list(metadata, "includes")];
  if (isAsync) harness.push("doneprintHandle.js");

  let modes = choose(2, `mode of ${path}`) ? ["sloppy", "strict"] : ["strict", "sloppy"];
  if (flags.includes("onlyStrict")) modes = ["strict", "strict"];
  if (flags.includes("noStrict") || flags.includes("raw")) modes = ["sloppy", "sloppy"];
  if (flags.includes("module")) modes = ["module", "module"];
  const offset = flags.includes("module") ? 0 : chooseOffset(path, text);

  const error = metadata.match(/^negative:[^]*?type: (\w+)/m)?.[1];
  function passes(output) {
    if (error) return output.includes(`!!! threw ${error}`);
    return !output.includes("!!! ") && (!isAsync || output.includes("Test262:AsyncTestComplete"));
  }
  return { harness, split: `test ${modes[0]} ${offset} ${path}`, whole: `test ${modes[1]} 0 ${path}`, passes };
}

/** Each test runs twice: with the freeze in its middle, and as a whole after the harness has been frozen. */
function testBatches() {
  const paths = readdirSync(join(test262, "test"), { recursive: true }).map((path) => `test/${path}`);
  const byHarness = new Map();
  for (const path of paths.sort()) {
    if (!path.endsWith(".js") || NOT_RUN.test(path) || !only.test(path)) continue;
    const test = readTest(path);
    const key = test.harness.join();
    if (!byHarness.has(key)) byHarness.set(key, []);
    byHarness.get(key).push(test);
  }

  const batches = [];
  for (const group of byHarness.values()) {
    const loads = group[0].harness.map((name) => `load harness/${name}`);
    while (group.length > 0) {
      const tests = group.splice(0, TESTS_PER_BATCH);
      const commands = [...loads, ...tests.map((test) => test.split), "freeze", ...tests.map((test) => test.whole)];
      batches.push({ tests, commands });
    }
  }
  return batches;
}

/** Returns what the driver prints while it loads, and then the command and the output of each test or seed. */
function run(driver, commands) {
  const env = { TZ: "UTC", ASAN_OPTIONS: "detect_leaks=0:allocator_may_return_null=1" };
  return new Promise((resolve, reject) => {
    const child = execFile(driver, { cwd: test262, env, encoding: "latin1", maxBuffer: 2 ** 28 }, (error, output) =>
      error ? reject(error) : resolve(`\n${output}`.split("\n>>> ")),
    );
    child.stderr.pipe(process.stderr, { end: false });
    child.stdin.end(commands.join("\n"));
  });
}

/** Returns what is wrong with one output of the patched engine, if anything. */
function examine(batch, expected, actual = "") {
  const expectedLines = expected.split("\n");
  const actualLines = actual.split("\n");
  const subject = `${batch.fuzzer ?? ""} ${expectedLines[0]}`.trim();
  // A test may throw on both engines, but a fuzzer may not.
  const failure = actualLines.find((line) => line.startsWith(batch.fuzzer ? "!!! " : "!!! crashed"));
  if (failure) return `${subject}\n  ${failure}`;
  if (actual === expected) return undefined;
  const line = expectedLines.findIndex((text, index) => text !== actualLines[index]);
  if (line === -1) return `${subject}\n  only patched: ${actualLines[expectedLines.length]}`;
  return `${subject}\n  unpatched: ${expectedLines[line]}\n  patched:   ${actualLines[line]}`;
}

async function compare(batch, totals) {
  const expected = await run(unpatched, batch.commands);
  const actual = await run(patched, batch.commands);
  for (const [index, output] of expected.entries()) {
    const finding = examine(batch, output, actual[index]);
    if (finding && ++totals.findings <= FINDINGS_SHOWN) console.log(finding);
  }
  if (batch.fuzzer) {
    totals.seeds += SEEDS_PER_FUZZER;
    return;
  }
  const wholeOutputs = expected.slice(-batch.tests.length);
  totals.tests += batch.tests.length;
  totals.passing += batch.tests.filter((test, index) => test.passes(wholeOutputs[index])).length;
}

async function main() {
  if (!patched || !test262) throw new Error("usage: TEST262=CHECKOUT node tests/engine/compare.js UNPATCHED PATCHED");
  console.log(`SEED=${seed}`);
  const batches = [...fuzzerBatches(), ...testBatches()];
  if (batches.length === 0) throw new Error("ONLY matches nothing");

  const totals = { seeds: 0, tests: 0, passing: 0, findings: 0 };
  async function work() {
    while (batches.length > 0) await compare(batches.shift(), totals);
  }
  await Promise.all(Array.from({ length: Number(process.env.JOBS || availableParallelism()) }, work));

  const { seeds, tests, passing, findings } = totals;
  console.log(`${findings} finding(s) in ${seeds} seeds and ${tests} tests, of which ${passing} pass unpatched`);
  if (passing < PASSING_SHARE_MIN * tests) throw new Error("too few tests pass without the patches");
  process.exitCode = findings === 0 ? 0 : 1;
}

main();
