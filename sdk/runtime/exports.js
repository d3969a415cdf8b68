// The entry point of a pack's Wasm component. The engine calls the functions of `forebayEngine.flow` for the host.
//
// They convert the types of wit/ to those of the SDK, call the pack's connector, and *lower* its result, which means
// converting it back. `build.js` provides the modules `host:*` (the host's interfaces) and `pack:*` (generated code).

import { finishBuilding, steps } from "./globals.js";

import "pack:features";

import stepHost from "host:steps";
import { isDeferred, loadPack } from "pack:loader";

import manifest from "./manifest.json";
import { runJobs, unhandledRejections } from "./jobs.js";
import { dispatch } from "./sdk/connector.js";
import { Context } from "./sdk/context.js";
import { toHostDue, toMillis } from "./sdk/duration.js";
import { Failure, wrappers } from "./sdk/failure.js";
import { Payload, toRequest, toResponse } from "./sdk/http.js";
import { encodeJson, toKey, toText } from "./sdk/text.js";
import { errorFrames, mapError } from "./stack.js";

let connector;
const run = (ctx) => dispatch(connector, ctx);
if (!isDeferred) load();
finishBuilding();

forebayEngine.flow = {
  prepare: guarded((event, state) => {
    const reads = connector.prepare?.(createContext(event, state, [])) ?? {};
    if (reads instanceof Promise) throw new TypeError("`prepare` must not be async");
    return Object.entries(reads).map(([reader, keys]) => ({ reader, keys: keys.map(toKey) }));
  }),

  encodeRead: guarded((reader, keys) => {
    if (!connector.encodeRead || !connector.decodeRead) throw Failure.reject("reads need `encodeRead` and `decodeRead`");
    const request = connector.encodeRead(reader, keys);
    return toRequest(request.method, request.path, request);
  }),

  decodeRead: guarded((reader, keys, response) =>
    connector.decodeRead(reader, keys, toResponse(response)).map(([key, value]) => [toKey(key), encodeJson(value)]),
  ),

  run: guarded((event, state, readings) => {
    const ctx = createContext(event, state, readings);
    steps.follow(run, ctx, (value) => ctx.encodeResult(value));
    // The event loop: run all promise callbacks, and then either a task or the next completion from the host.
    for (runJobs(); steps.mustWait(); runJobs()) {
      if (steps.task) steps.task();
      else steps.complete(stepHost.next(steps.timer));
    }
    return lowerOutput(ctx.output, steps.finish(unhandledRejections()));
  }),
};

/** Completes the evaluation of the pack's modules. See load-time.js. */
function load() {
  connector = Reflect.get(loadPack(), "default");
  checkConnector();
  runJobs();
  for (const error of unhandledRejections()) throw error;
}

/** Fails the build unless the module has the flows that the manifest needs, and no others. */
function checkConnector() {
  if (!connector) throw new Error("the module must have `export default connector({ .. })`");
  if (manifest.runNeededBy && typeof connector.run !== "function") {
    throw new Error(`pack.toml declares ${manifest.runNeededBy}: add \`async run(ctx) { .. }\` to the connector`);
  }
  const names = Object.keys(connector.flows ?? {});
  for (const name of manifest.flows) {
    if (names.includes(name) && typeof connector.flows[name] === "function") continue;
    throw new Error(`pack.toml declares the flow \`${name}\`: add that function to the connector's \`flows\``);
  }
  for (const name of names) {
    if (manifest.flows.includes(name)) continue;
    throw new Error(`add "${name}" to \`flows\` in pack.toml, or name it in \`[[connections]]\``);
  }
}

function createContext(event, state, readings) {
  const { tag, val: timer } = event.trigger;
  event.trigger = tag;
  event.sourceKey ??= undefined;
  event.receivedAt = Number(event.receivedAt);
  return new Context(Object.setPrototypeOf(event, Payload.prototype), timer, state, readings, steps);
}

/** Describes a thrown value. Its own conversion to a string may leave out an error's name, or fail. */
function describe(error) {
  try {
    if (error instanceof Error) return toText(Error.prototype.toString.call(error));
    return toText(typeof error === "object" ? JSON.stringify(error) : error);
  } catch {
    return "a value that cannot be printed was thrown";
  }
}

/** Number of lines that the reason of a `Failure` names: where it was thrown, and its nearest callers. */
const LOCATIONS_MAX = 4;

/** Returns the export's result, which may be a `Failure`. For other exceptions it throws the text to trap with. */
function guarded(call) {
  return (...args) => {
    try {
      if (!connector) load();
      return { tag: "ok", val: call(...args) };
    } catch (error) {
      if (!(error instanceof Failure)) throw describe(error) + mapError(error);
      const locations = [...new Set(errorFrames(wrappers.get(error) ?? error).map((frame) => frame.location))];
      return { tag: "err", val: lowerFailure(error, locations.slice(0, LOCATIONS_MAX).join(", from ")) };
    }
  };
}

function lowerFailure({ kind, message, delayMs, step }, location) {
  const reason = toText(location ? `${message} (at ${location})` : message);
  const retry = { delay: Number.isFinite(delayMs) ? toMillis(delayMs) : null, reason };
  return { tag: kind, val: { retry, "retry-step": [step, retry] }[kind] ?? reason };
}

function lowerOutput({ note, messages, timers, state, ignored, successor }, value) {
  return {
    note: optional(note, toText),
    value,
    messages: messages.map(lowerMessage),
    timers: timers.size > 0 ? Array.from(timers, lowerTimer) : [],
    state: state ? { tag: "set", val: state } : { tag: state === null ? "delete" : "keep" },
    ignored,
    successor,
  };
}

function lowerMessage(message) {
  return {
    destination: toText(message.destination),
    body: message.body,
    contentType: message.header("content-type") ?? "application/octet-stream",
    headers: message.headers.filter(({ name }) => name !== "content-type"),
    orderingKey: message.orderingKey ?? null,
    idempotencyKey: message.idempotencyKey ?? null,
    due: optional(message.due, toHostDue) ?? { tag: "now" },
    expireAt: optional(message.expireAt, toMillis),
  };
}

function lowerTimer([name, timer]) {
  return { name, body: timer?.body ?? new Uint8Array(), due: timer && toHostDue(timer.due) };
}

const optional = (value, convert) => (value === undefined || value === null ? null : convert(value));
