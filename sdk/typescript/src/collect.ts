// `collect` and `when_running`: the options with which a flow is started, and the batch that it then receives.

import type { Event } from "./context.js";
import { toWholeMillis } from "./duration.js";
import { Payload } from "./http.js";
import { decode } from "./text.js";

/** Gives one run all the events that gather for a source key. Durations are in milliseconds. */
export interface Collect {
  /** The run starts once no event has arrived for this long. Defaults to `maxWait`. */
  quiet?: number;
  /** It starts at the latest this long after its first event. At most seven days. */
  maxWait: number;
  /** It starts as soon as it has this many events, and takes no more. Defaults to 100, and is at most 1,000. */
  maxEvents?: number;
}

/** How a new run treats the other runs of its flow that have its `sourceKey`. */
export interface SourceRules {
  collect?: Collect;
  /** While one of them is unfinished, the new run waits, is skipped, or cancels it. Defaults to `wait`. */
  whenRunning?: "wait" | "skip" | "replace";
}

/**
 * Converts the rules to the keys of `pack.toml`, if there are any. The host checks them, and refuses unknown ones.
 *
 * @internal
 */
export function describeRules({ collect, whenRunning }: SourceRules): object | undefined {
  if (!collect) return whenRunning === undefined ? undefined : { when_running: whenRunning };
  const { quiet, maxWait, maxEvents, ...unknown } = collect;
  if (maxWait === undefined) throw new TypeError("`collect` needs `maxWait`");
  const quiet_ms = quiet === undefined ? undefined : toWholeMillis(quiet);
  const described = { ...unknown, quiet_ms, max_wait_ms: toWholeMillis(maxWait), max_events: maxEvents };
  return { collect: described, when_running: whenRunning };
}

/**
 * Takes the earlier events of a batch out of the headers of the newest, and returns them all. The WIT has the format.
 *
 * @internal
 */
export function takeBatch(newest: Event): Event[] {
  const fields = newest.headers.splice(newest.headers.findIndex(({ name }) => name === ":id"));
  const events: Event[] = [];
  let start = 0;
  for (const [end, { name, value: body }] of fields.entries()) {
    if (name !== ":body") continue;
    const [receivedAt, dedupKey, contentType] = fields.slice(end - 3, end).map(({ value }) => decode(value));
    const own = { id: decode(fields[start].value), receivedAt: Number(receivedAt), dedupKey, contentType };
    const event = { ...newest, ...own, headers: fields.slice(start + 1, end - 3), body };
    events.push(Object.setPrototypeOf(event, Payload.prototype));
    start = end + 1;
  }
  return [...events, newest];
}
