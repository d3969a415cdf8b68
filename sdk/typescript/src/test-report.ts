// What flows have done, as the host reports it. `test_host/report.rs` in the host defines the format.
//
// `TestHost` in testing.ts gets such a report for each batch of commands, and converts it with these functions.

import type { Output } from "./context.js";
import type { Due } from "./duration.js";
import { Payload } from "./http.js";
import type { HttpRequest } from "./payload.js";
import { decodeJson, encode } from "./text.js";

/** An attempt of a request, or a batch read. `to` is its destination or reader. */
export type TestRequest = HttpRequest & {
  to: string;
  /** The ID of the connection that it was sent with, if its destination has an app. */
  connection?: string;
  /** The whole URL, unless only the operator knows that of the destination. `path` is relative to the latter. */
  url?: string;
  /** The stream of the run's feed to which its response is copied. */
  stream?: string;
  /** Whether the flow has aborted the request after this attempt began, and before another one did. */
  isAborted: boolean;
};

/** How far a run has come. A `queued` one has not started, for example because its source is busy. */
export type RunStatus = "queued" | "waiting" | "succeeded" | "failed" | "cancelled";

type Base64 = string;
type WireContent = { headers?: [string, Base64][]; body?: Base64 };
type WireDue = { after?: number; at?: number };

interface WireOutput {
  note: string | null;
  ignored: boolean;
  result: Base64 | null;
  messages: (WireContent & {
    destination: string;
    content_type: string;
    ordering_key: string | null;
    idempotency_key: string | null;
    due: WireDue;
    expire_at: number | null;
  })[];
  timers: Record<string, { due: WireDue; body: Base64 } | null>;
  state?: Base64 | null;
}

/** @internal */
export interface Report {
  now: number;
  /** The indexes in `runs` of the runs that this batch of commands has created. */
  submitted: number[];
  runs: {
    id: string;
    route: string;
    source_key: string | null;
    connection: string | null;
    is_timer: boolean;
    status: RunStatus;
    output: WireOutput | null;
    failure: { class: string; message: string } | null;
    steps: (WireContent & { kind: string; key: string | null; status?: number })[];
    children: number[];
    successor: number | null;
    tags: string[];
    progress: Base64 | null;
    emitted: [string, Base64][];
    log: [string, string][];
  }[];
  requests: (WireContent & {
    to: string;
    connection: string | null;
    method: string;
    path: string;
    url: string | null;
    stream: string | null;
    is_aborted: boolean;
  })[];
  signals: { name: string; key: string }[];
  unused_responses: number;
  callbacks: string[];
  records: [string, Base64][];
  connection_records: Record<string, [string, Base64][] | undefined>;
  states: [string, Base64][];
}

/**
 * Sends a request to the host. The runner of `forebay pack test` sets it.
 *
 * @internal
 */
export const connection = {} as { call?(request: { host: number; commands: object[] }): Report | { error: string } };

// The engine has these methods, but the types that the SDK is compiled with do not.
const fromBase64 = (text: Base64): Uint8Array => (Uint8Array as any).fromBase64(text);

/** @internal */
export const toBase64 = (bytes: Uint8Array): Base64 => (bytes as any).toBase64();

/** @internal */
export const readJson = <T>(text: Base64): T => decodeJson(fromBase64(text), "value");

/** @internal */
export function readPayload({ headers = [], body = "" }: WireContent): Payload {
  return new Payload(headers.map(([name, value]) => ({ name, value: fromBase64(value) })), fromBase64(body));
}

/** @internal */
export function readRequest(sent: Report["requests"][number]): TestRequest {
  const { to, connection, method, path, url, stream } = sent;
  const request = { to, method, path, url: url ?? undefined, isAborted: sent.is_aborted };
  return Object.assign(readPayload(sent), request, connection ? { connection } : {}, stream ? { stream } : {});
}

const readDue = ({ after, at }: WireDue): Due | undefined => (at === undefined ? after : new Date(at));

/** @internal */
export function readOutput({ note, ignored, result, messages, timers, state }: WireOutput): Output {
  const output: Output = { note: note ?? undefined, ignored, messages: [], timers: new Map() };
  if (result !== null) output.result = readJson(result);
  if (state !== undefined) output.state = state === null ? null : fromBase64(state);
  for (const [name, timer] of Object.entries(timers)) {
    output.timers.set(name, timer && { due: readDue(timer.due) ?? 0, body: fromBase64(timer.body) });
  }
  for (const message of messages) {
    const payload = readPayload(message);
    payload.headers.unshift({ name: "content-type", value: encode(message.content_type) });
    output.messages.push(
      Object.assign(payload, {
        destination: message.destination,
        orderingKey: message.ordering_key ?? undefined,
        idempotencyKey: message.idempotency_key ?? undefined,
        due: readDue(message.due),
        expireAt: message.expire_at === null ? undefined : new Date(message.expire_at),
      }),
    );
  }
  return output;
}
