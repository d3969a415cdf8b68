// The type of a pack's default export, and the choice of the function that handles an event.
//
// Such a function is a *flow*. sdk/runtime/exports.js calls `dispatch` once for each execution of a flow.

import type { Context } from "./context.js";
import { Failure } from "./failure.js";
import type { RequestOptions } from "./http.js";
import type { HttpResponse } from "./payload.js";
import type { Key } from "./text.js";

/** Handles an event. Its return value is the run's result, and must be serializable as JSON. */
export type Flow<State = unknown> = (ctx: Context<State>) => unknown;

/** The event-handling logic of a pack. `State` is the JSON document that it keeps per source. */
export interface Connector<State = unknown> {
  /** The {@link Flow} of the routes and schedules, and of the timers that it sets. */
  run?(ctx: Context<State>): unknown;

  /** The `flows` of `pack.toml`, which the API and other runs start. Each also handles the timers that it sets. */
  flows?: Record<string, Flow<State>>;

  /**
   * Returns the keys, by reader, to fetch in a batch with those of other events. `run` gets the results from
   * `ctx.reading`. Called only if `pack.toml` declares readers.
   */
  prepare?(ctx: Pick<Context<State>, "event" | "events" | "timer" | "state">): Record<string, Key[]>;

  /** Builds the batch read request for `keys`. */
  encodeRead?(reader: string, keys: string[]): ReadRequest;

  /** Parses a batch read response into pairs of key and JSON record, omitting keys that were not found. */
  decodeRead?(reader: string, keys: string[], response: HttpResponse): [Key, unknown][];
}

/** The request of a batch read. */
export interface ReadRequest extends RequestOptions {
  method: string;
  path: string;
}

/** Defines a connector, which must be the default export of the pack's module. */
export function connector<State = unknown>(definition: Connector<State>): Connector<State> {
  return definition;
}

/**
 * Calls the flow for an event. The names of flows differ from those of routes and schedules. So the event's `route` is
 * enough to choose, and a timer, which has the `route` of the event that set it, goes to the same flow.
 *
 * @internal
 */
export function dispatch<State>(connector: Connector<State>, ctx: Context<State>): unknown {
  const { route, trigger } = ctx.event;
  if (connector.flows && Object.hasOwn(connector.flows, route)) return connector.flows[route](ctx);
  if (trigger === "start") throw Failure.reject(`the connector has no flow \`${route}\`: add it to \`flows\``);
  if (!connector.run) throw Failure.reject(`the connector has no \`run\` to handle the events of \`${route}\``);
  return connector.run(ctx);
}
