import type { Context } from "./context.js";
import type { HttpResponse, RequestOptions } from "./http.js";

/** The event-handling logic of a pack. `State` is the JSON document that it keeps per source. */
export interface Connector<State = unknown> {
  /** Handles a webhook, a timer or a tick of a schedule. */
  run(ctx: Context<State>): void | Promise<void>;

  /**
   * Returns the keys, by reader, to fetch in a batch with those of other events. `run` gets the results from
   * `ctx.record`. Called only if `pack.toml` declares readers.
   */
  prepare?(ctx: Pick<Context<State>, "event" | "timer" | "state">): Record<string, string[]>;

  /** Builds the batch read request for `keys`. */
  encodeRead?(reader: string, keys: string[]): ReadRequest;

  /** Parses a batch read response into pairs of key and JSON record, omitting keys that were not found. */
  decodeRead?(reader: string, keys: string[], response: HttpResponse): [string, unknown][];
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
