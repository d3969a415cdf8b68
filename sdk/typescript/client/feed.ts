// Reads a run's *feed*: the server-sent events with its changes, emitted values and streamed responses.
//
// `read` joins any number of connections into one sequence of the host's events, by resuming at the last cursor.
// `follow` adds up the chunks, and always yields a response as a whole. An application therefore only replaces what it
// shows, and cannot forget to discard a failed attempt.

import { createParser } from "eventsource-parser";

import type { components } from "./api.js";
import { ApiError } from "./errors.js";
import { parseJson } from "./json.js";
import { type CallOptions, type Failure, type RequestOptions, Transport, checkName, unanswered } from "./transport.js";

type Schemas = components["schemas"];
type Run = Schemas["Run"];

/** What has arrived of the response to one request. A later event with the same `id` replaces it. */
export interface StreamedResponse {
  type: "response";
  /** The name that the flow has given as the request's `stream`. */
  stream: string;
  /** Identifies the request, because several can have the same `stream`. */
  id: string;
  /** `discarded` means that the request has failed or was cancelled. The `text` is then empty. */
  state: "arriving" | "complete" | "discarded";
  /** The body so far. It is empty again when the host repeats the request. */
  text: string;
  /** If the body consists of server-sent events, as a model's answer does, the data of those that are JSON. */
  readonly messages: any[];
}

/** An event of a run's feed. Ignore types that you do not know. */
export type FeedEvent =
  /** The run as it is now. The last event is that of the ended run. */
  | { type: "run"; run: Run }
  /** A value that the flow has passed to `ctx.emit`. */
  | { type: "emit"; name: string; value: any }
  | StreamedResponse
  /** The host cannot resume the feed, and starts it again. Forget all earlier events. */
  | { type: "restart" };

/** The options of reading a feed. */
export interface FeedOptions extends CallOptions {
  /** Leaves out the emitted values and all other streams. It is an error if the run ends without this one. */
  stream?: string;
}

/** The options of {@link followRun}. */
export interface FollowRunOptions extends FeedOptions, RequestOptions {
  /** The ID of a descendant of the token's run, to follow instead. */
  run?: string;
}

/** Where a feed is. */
interface Source {
  transport: Transport;
  url: URL;
  /** Returns the URL with a new token. */
  renew?: () => Promise<URL>;
}

type HostEvent =
  | { event: "run"; data: Run }
  | { event: "emit"; data: Schemas["RunEmit"] }
  | { event: "chunk"; data: Schemas["StreamChunk"] }
  | { event: "reset"; data: Schemas["StreamReset"] }
  | { event: "end"; data: Schemas["StreamEnd"] }
  | { event: "restart" };

/** Returns whether a run has ended, in any way. */
export function hasEnded(run: Pick<Run, "status">): boolean {
  return ["succeeded", "ignored", "failed", "cancelled"].includes(run.status);
}

/**
 * Yields a run's feed in a browser, from its start until the run has ended.
 *
 * @param url The `url` that `runs.createToken` has returned to your server, or a function that fetches one. The
 * function is called again whenever the token has expired.
 * @throws {ApiError} With the code `token_expired` if there is no such function.
 */
export async function* followRun(
  url: string | URL | (() => string | URL | Promise<string | URL>),
  { retryForMs, timeoutMs, fetch, run, ...options }: FollowRunOptions = {},
): AsyncGenerator<FeedEvent, void> {
  async function locate(): Promise<URL> {
    const given = new URL(typeof url === "function" ? await unlessAborted(url, options.signal) : url);
    if (run === undefined) return given;
    return new URL(`../${encodeURIComponent(checkName("run", run))}/events${given.search}`, given);
  }
  const first = await locate();
  const transport = new Transport({ url: first, retryForMs, timeoutMs, fetch });
  yield* follow({ transport, url: first, renew: typeof url === "function" ? locate : undefined }, options);
}

/** Returns the result of `call`, but waits for it only until `signal` is aborted. */
async function unlessAborted<Value>(call: () => Value | Promise<Value>, signal?: AbortSignal): Promise<Value> {
  signal?.throwIfAborted();
  const { promise: aborted, reject } = Promise.withResolvers<never>();
  const abort = () => reject(signal?.reason);
  signal?.addEventListener("abort", abort);
  return Promise.race([aborted, Promise.try(call)]).finally(() => signal?.removeEventListener("abort", abort));
}

/** @internal */
export async function* follow(source: Source, options: FeedOptions): AsyncGenerator<FeedEvent, void> {
  const arriving = new Map<string, Body>();
  for await (const item of read(source, options)) {
    if (item.event === "run") {
      yield { type: "run", run: item.data };
    } else if (item.event === "emit") {
      yield { type: "emit", name: item.data.name, value: item.data.value };
    } else if (item.event === "restart") {
      for (const { stream, id } of arriving.values()) yield new Body(stream, id).snapshot("discarded");
      arriving.clear();
      yield { type: "restart" };
    } else if (item.event === "chunk" || item.event === "reset" || item.event === "end") {
      const id = `${item.data.execution_id}/${item.data.step}`;
      const isDiscarded = item.event === "end" && !item.data.complete;
      if (item.event === "reset" || isDiscarded) arriving.delete(id);
      const body = arriving.get(id) ?? new Body(item.data.stream, id);
      if (item.event === "chunk") body.append(item.data.text);
      if (item.event === "end") arriving.delete(id);
      else arriving.set(id, body);
      yield body.snapshot(item.event !== "end" ? "arriving" : isDiscarded ? "discarded" : "complete");
    }
  }
}

/**
 * Yields only the states of the run, and keeps no response in memory.
 *
 * @internal
 */
export async function* runsOf(source: Source, signal?: AbortSignal): AsyncGenerator<Run, void> {
  for await (const item of read(source, { signal })) if (item.event === "run") yield item.data;
}

/** Yields each of the host's events once, until the run has ended. */
async function* read({ transport, url, renew }: Source, { stream, signal }: FeedOptions): AsyncGenerator<HostEvent> {
  const retries = transport.retries();
  let cursor: string | undefined;
  // A new token that has expired at its first use is not renewed, which could go on for ever.
  let mayRenew = true;
  for (;;) {
    const target = new URL(url);
    if (stream !== undefined) target.searchParams.set("stream", stream);
    if (cursor !== undefined) target.searchParams.set("cursor", cursor);
    const openedAt = performance.now();
    let failure: Failure | undefined;
    let hasWorked = false;
    for await (const message of transport.listen(target, signal)) {
      if ("error" in message) failure = message;
      // The next request gets the same error with its status, which says whether to retry.
      if ("error" in message || message.event === "error") break;
      hasWorked = true;
      cursor = message.id ?? cursor;
      const item = { event: message.event, data: parseJson(message.data) } as HostEvent;
      yield item;
      if (item.event === "run" && hasEnded(item.data)) return;
    }
    if (hasWorked) retries.recovered(performance.now() - openedAt);
    else failure ??= unanswered("GET", target);

    const code = failure?.error instanceof ApiError ? failure.error.code : undefined;
    if (code === "token_expired" && renew && mayRenew) {
      url = await renew();
      mayRenew = false;
    } else if (code === "cursor_expired" && cursor !== undefined) {
      cursor = undefined;
      yield { event: "restart" };
    } else {
      await (failure ? retries.afterFailure(failure, signal) : retries.afterClose(signal));
      mayRenew = true;
    }
  }
}

/** The body of one attempt of a request, as far as it has arrived. */
class Body {
  readonly stream: string;
  readonly id: string;
  #text = "";
  readonly #messages: unknown[] = [];
  readonly #parser = createParser({
    onEvent: ({ data }) => {
      const message = parseJson(data);
      if (message !== undefined) this.#messages.push(message);
    },
  });

  constructor(stream: string, id: string) {
    this.stream = stream;
    this.id = id;
  }

  append(text: string): void {
    this.#text += text;
    this.#parser.feed(text);
  }

  snapshot(state: StreamedResponse["state"]): StreamedResponse {
    const all = this.#messages;
    const { length } = all;
    return {
      type: "response",
      stream: this.stream,
      id: this.id,
      state,
      text: this.#text,
      // A copy for each chunk would take quadratic time, even if nobody reads it.
      get messages() {
        return all.slice(0, length);
      },
    };
  }
}
