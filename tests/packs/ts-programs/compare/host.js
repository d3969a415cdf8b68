// FOREBAY_ADMIN_TOKEN=… node host.js ADMIN_ADDRESS SERVER_ADDRESS calm|faults
//
// Runs programs on a host, whose destination `api` is the server that this starts. With `faults`, the server fails some
// attempts, and prints a line whenever the host is to be killed and restarted.
//
// Two requests that race may end in either order after a fault, and so may a timer and a response on a slow machine.
// The server therefore holds each response until it has seen everything that precedes it in Node.js. That leaves one
// order of turns, whatever the faults are.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { random } from "./generate.js";
import { programs } from "./oracle.js";
import { compare, errorOf, firstSeed, programCount } from "./report.js";

const [admin, address, mode] = process.argv.slice(2);
const headers = { authorization: `Bearer ${process.env.FOREBAY_ADMIN_TOKEN}`, "content-type": "application/json" };
const hasFaults = mode === "faults";
const CONCURRENCY = 16;
const RESPONSES_PER_KILL = 40;
/** Only a program that has gone wrong sends nothing for this long. */
const STALL_MS = 120_000;

const below = random(firstSeed);
/** The executions of programs, by the first segment of their paths. */
const stages = new Map();
/** The idempotency keys of all writes. */
const keys = [];
let responses = 0;
let failuresInARow = 0;

/** The server's side of one execution of a program. */
class Stage extends EventEmitter {
  /** The attempts that have arrived, by the name of their request. */
  attempts = new Map();
  released = new Map();
  stalled = new AbortController();
  stallTimer = setTimeout(() => this.stalled.abort(), STALL_MS);

  constructor(id, { source, requests, turns }) {
    super();
    stages.set(id, this);
    /** The responses, each with the number of turns before it. */
    this.responses = turns.flatMap((request, turn) => (request === "timer" ? [] : { turn, request }));
    // A request that is aborted before the next response may or may not have reached the server by then.
    this.certain = requests.filter(({ startedIn, abortedIn = Infinity }) =>
      this.responses.some(({ turn }) => startedIn <= turn && turn < abortedIn),
    );
    const isSilent = (turn) => turn > 0 && !this.certain.some(({ startedIn }) => startedIn === turn);
    this.input = { source, probes: this.responses.map(({ turn }) => turn).filter(isSilent) };
    this.requests = requests;
  }

  receive(name, attempt) {
    this.stallTimer.refresh();
    this.attempts.set(name, [...(this.attempts.get(name) ?? []), attempt]);
    attempt.response.on("close", () => {
      attempt.isClosed = true;
      this.emit("change");
    });
    // Ten failures in a row would open the circuit, and the server might then hold its only probe.
    if (hasFaults && failuresInARow < 4 && below(4) === 0) {
      failuresInARow++;
      attempt.response.writeHead(503).end();
    } else if (name.startsWith("probe") || this.released.has(name)) {
      answer(attempt, this.released.get(name));
    }
    this.emit("change");
  }

  held(name) {
    return this.attempts.get(name)?.filter(({ response, isClosed }) => !isClosed && !response.writableEnded) ?? [];
  }

  async until(what, condition) {
    this.awaited = what;
    while (!condition()) await once(this, "change");
    this.awaited = undefined;
  }

  async awaitAborts(turn) {
    for (const { name, abortedIn } of this.requests) {
      if (abortedIn <= turn) await this.until(`the abort of request ${name}`, () => this.held(name).length === 0);
    }
  }

  /** Waits until the effects of the first `turn` turns have arrived. */
  async reach(turn) {
    for (const { name, startedIn } of this.certain) {
      if (startedIn <= turn) await this.until(`request ${name}`, () => this.attempts.has(name));
    }
    await this.awaitAborts(turn);
    if (this.input.probes.includes(turn)) await this.until(`turn ${turn}`, () => this.attempts.has(`probe-${turn}`));
  }

  async releaseResponses() {
    for (const { turn, request } of this.responses) {
      await this.reach(turn);
      this.released.set(request.name, request);
      for (const attempt of this.held(request.name)) answer(attempt, request);
      if (hasFaults && ++responses % RESPONSES_PER_KILL === 0) console.log("kill");
    }
  }

  /** Returns the attempts that have arrived. With faults, identical ones with the same key count as one. */
  received() {
    const names = [...this.attempts.keys()].filter((name) => !name.startsWith("probe"));
    const attempts = names.sort((left, right) => left - right).flatMap((name) => this.attempts.get(name));
    const identify = (attempt) => [`${attempt.line} ${attempt.body} ${attempt.key}`, attempt];
    return hasFaults ? [...new Map(attempts.map(identify)).values()] : attempts;
  }
}

function answer({ response }, { status, text } = { status: 200 }) {
  if (status === 200) failuresInARow = 0;
  response.writeHead(status).end(text);
}

async function serve(request, response) {
  const body = await text(request).catch(() => undefined);
  if (body === undefined || request.socket.destroyed) return;
  const [, id, path, name] = /^\/api\/([^/]+)(\/([^?]+).*)/.exec(request.url);
  const key = request.headers["idempotency-key"];
  const line = `${request.method} ${path}`;
  stages.get(id).receive(name, { line, body, key, response });
}

async function inPack(id, { input, stalled }) {
  const start = { pack: "ts-programs", flow: "execute", input: { ...input, url: `https://api.test/${id}` } };
  const body = JSON.stringify({ ...start, idempotency_key: id });
  const options = { method: "POST", headers, body };
  for (; !stalled.signal.aborted; await sleep(50)) {
    // The host may be down.
    const run = await fetch(`http://${admin}/api/v1/runs?tenant=demo&wait_ms=10000`, options)
      .then((response) => response.json())
      .catch(() => undefined);
    if (!run?.finished_at) continue;
    const execution = await fetch(`http://${admin}/api/v1/executions/${run.execution_id}`, { headers })
      .then((response) => response.json())
      .catch(() => undefined);
    if (!execution?.logs) continue;
    const isCutShort = JSON.stringify(execution.logs).includes("the run has ended without waiting");
    return { ...(run.result ? { result: run.result } : { error: errorOf(JSON.stringify(run.error)) }), isCutShort };
  }
}

async function inNode(id, { input, stalled }) {
  const script = fileURLToPath(new URL("node.js", import.meta.url));
  const argument = JSON.stringify({ ...input, url: `http://${address}/api/${id}` });
  const { stdout } = await promisify(execFile)(process.execPath, [script, argument], { signal: stalled.signal });
  return { ...JSON.parse(stdout), isCutShort: false };
}

async function check(program, run, where) {
  const id = `${program.seed}-${run.name}`;
  const stage = new Stage(id, program);
  // This never ends if the program has left something out.
  void stage.releaseResponses();
  const stall = once(stage.stalled.signal, "abort").then(() => ({ stalledAt: stage.awaited ?? "the end" }));
  const outcome = await Promise.race([stall, run(id, stage).finally(() => stage.awaitAborts(Infinity))]);
  const received = stage.received();
  const isSent = (request) => stage.certain.includes(request) || stage.attempts.has(request.name);
  const requests = program.requests.filter(isSent).map(({ line, body = "" }) => `${line} ${body}`);
  const actual = { requests: received.map(({ line, body }) => `${line} ${body}`), ...outcome };
  compare(program, where, actual, { requests, ...program.outcome, isCutShort: program.isCutShort });
  if (run === inPack) keys.push(...received.filter(({ line }) => line.startsWith("POST")).map(({ key }) => key));
}

// A connection that the server closes could fail an attempt.
const server = createServer({ keepAliveTimeout: 0, requestTimeout: 0 }, serve).listen(...address.split(":").reverse());
await once(server, "listening");
const queue = await programs(firstSeed, programCount(50), { timersFirst: true });
async function work() {
  for (let program; (program = queue.shift()); ) {
    await check(program, inPack, hasFaults ? "on a host with faults" : "on a host");
    // This checks the oracle. Node.js orders two pending timers by the real time, which a slow machine would change.
    if (!hasFaults && !program.isCutShort && !program.hasRivalTimers) await check(program, inNode, "in real Node.js");
  }
}
await Promise.all(Array.from({ length: CONCURRENCY }, work));
assert.equal(new Set(keys.filter(Boolean)).size, keys.length, "each write has a key of its own");
process.exit();
