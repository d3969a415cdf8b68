// Runs programs in Node.js, with a virtual clock and a virtual server, to learn what a pack must do.
//
// A pack ends differently from a process of Node.js in two ways, and in no other:
// - Once the program's function has settled, no interval fires, and no timer that is due over five minutes later.
// - An unhandled rejection does not stop the program. The run fails with the first one that has no handler in the end,
//   unless the function has thrown.

import { setMaxListeners } from "node:events";
import { setImmediate as runCallbacks } from "node:timers/promises";

import { describe, execute } from "../src/execute.js";
import { HOUR, generate } from "./generate.js";

const LINGER_MS = 300_000;
/** Longer programs are skipped, because they are hard to read. */
const TURNS_MAX = 30;

// Any number of requests may share a signal.
setMaxListeners(0);

const unhandled = new Map();
process.on("unhandledRejection", (reason, promise) => unhandled.set(promise, reason));
process.on("rejectionHandled", (promise) => unhandled.delete(promise));

/** Starts a program, and returns a function that gives its result or error once nothing is left to do. */
export function start(input, platform, onSettled) {
  let outcome;
  unhandled.clear();
  const settle = (value) => {
    outcome = value;
    onSettled?.();
  };
  execute(input, platform).then((result) => settle({ result }), (error) => settle({ error: describe(error) }));
  return () => ("result" in outcome && unhandled.size > 0 ? { error: describe([...unhandled.values()][0]) } : outcome);
}

/**
 * Returns the requests, turns and outcome of a program, or `undefined` if it is unsuitable. `fetch` takes `lag` further
 * promise callbacks to settle.
 *
 * With `timersFirst`, a response waits until all timers but those of an hour have fired. A real server can enforce that
 * order however slow the machine is.
 */
async function simulate(source, { timersFirst, lag }) {
  const pending = new Set();
  const requests = [];
  const turns = [];
  let now = 0;
  let horizon = Infinity;
  let hasRivalTimers = false;

  function schedule(ms, fire, properties) {
    const event = { ms, due: now + ms, fire, ...properties };
    pending.add(event);
    return event;
  }

  function send(url, { method, body, signal }) {
    if (signal?.aborted) return Promise.reject(signal.reason);
    const { pathname, search, searchParams } = new URL(url);
    const ms = Number(searchParams.get("ms"));
    const status = Number(searchParams.get("status"));
    const name = pathname.slice(1);
    const text = `r${name}`;
    const request = { name, line: `${method} ${pathname}${search}`, body, ms, status, text };
    requests.push(Object.assign(request, { startedAt: now, startedIn: turns.length }));
    return new Promise((resolve, reject) => {
      const event = schedule(ms, () => resolve({ ok: status === 200, text: async () => text }), { request });
      signal?.addEventListener("abort", () => {
        if (pending.delete(event)) Object.assign(request, { abortedAt: now, abortedIn: turns.length });
        reject(signal.reason);
      });
    });
  }

  function fetch(url, options) {
    let response = send(url, options);
    for (let index = 0; index < lag; index++) response = response.then();
    return response;
  }

  function timeout(ms) {
    const controller = new AbortController();
    schedule(ms, () => controller.abort(new DOMException("", "TimeoutError")), { isUnreferenced: true });
    return controller.signal;
  }

  const platform = {
    fetch,
    setTimeout: (callback, ms) => schedule(ms, callback),
    setInterval: (callback, ms) => schedule(ms, callback, { repeats: true }),
    clearTimeout: (timer) => pending.delete(timer),
    AbortSignal: { timeout, any: (signals) => AbortSignal.any(signals) },
  };
  const outcome = start({ source, url: "https://api.test" }, platform, () => (horizon = now + LINGER_MS));

  const isEnded = ({ repeats, due }) => horizon < Infinity && (repeats || due > horizon);
  const isDeferred = ({ request, ms }) => timersFirst && (!!request || ms === HOUR);
  const order = (left, right) =>
    isDeferred(left) - isDeferred(right) || left.due - right.due || !!left.request - !!right.request;
  for (await runCallbacks(); turns.length <= TURNS_MAX; await runCallbacks()) {
    const events = [...pending].filter((event) => !isEnded(event)).sort(order);
    if (events.every((event) => event.isUnreferenced)) break;
    const [event] = events;
    const timers = events.filter(({ request, ms }) => !request && ms !== HOUR);
    hasRivalTimers ||= timers.length > 1;
    const [only, ...others] = events.flatMap(({ request }) => request ?? []);
    // An attempt that fails before the next timer, while no other request is in flight, must only delay the program.
    if (only?.startedIn === turns.length && others.length === 0) {
      only.mayFailAfter = (timers[0]?.due ?? now + 100) - now - 1;
    }
    now = Math.max(now, event.due);
    if (!event.repeats) pending.delete(event);
    turns.push(event.request ?? "timer");
    event.fire();
    // Node.js sets an interval again after its callback, and so behind the timers that this has set.
    if (event.repeats && pending.delete(event)) pending.add(Object.assign(event, { due: now + event.ms }));
  }
  const isCutShort = [...pending].some((event) => !event.isUnreferenced);
  // A signal's timeout keeps nothing running, so it races with the end of the program.
  const racesWithEnd = timersFirst && [...pending].some(({ isUnreferenced, ms }) => isUnreferenced && ms !== HOUR);
  if (turns.length > TURNS_MAX || racesWithEnd) return undefined;
  return { requests, turns, outcome: outcome(), isCutShort, hasRivalTimers };
}

/**
 * Returns `count` programs from `seed` on, each with what it must do.
 *
 * It skips those that depend on how many promise callbacks `fetch` takes to settle, which no standard defines.
 */
export async function programs(seed, count, { timersFirst }) {
  const found = [];
  for (; found.length < count; seed++) {
    const source = generate(seed);
    const expected = await simulate(source, { timersFirst, lag: 0 });
    if (!expected?.requests.length) continue;
    const slower = await simulate(source, { timersFirst, lag: 50 });
    if (JSON.stringify(expected) === JSON.stringify(slower)) found.push({ seed, source, ...expected });
  }
  return found;
}
