// The types of the `steps` interface in wit/, as the JavaScript engine represents them.
//
// A *step* is an operation that the host carries out and records for a flow, and its *handle* is the number that
// `start` returns. A WIT variant is `{ tag, val }`, and an absent option is `null`. The package does not export these.

import type { HttpRequest, HttpResponse } from "./payload.js";

export type HostErrorKind = "uncertain" | "failed" | "expired" | "cancelled" | "too-large" | "timed-out" | "refused";

export interface HostResponse extends Pick<HttpResponse, "status" | "headers" | "body"> {
  blob?: { id: string; size: bigint | number } | null;
  redirectedTo?: string | null;
}

/**
 * A range of a blob, which is a body in the host's object store. The host inserts it into a request's body after
 * `position` bytes.
 */
export interface Attachment {
  position: bigint;
  blob: string;
  offset: bigint;
  length: bigint;
}

export interface HostOptions {
  reportUncertain: boolean;
  timeout: bigint | null;
  manualRedirect: boolean;
  store: boolean;
  attachments: Attachment[];
  attempts: number | null;
  retryTime: bigint | null;
  allow: number[];
  registers: { route: string; pointer: string | null } | null;
}

export interface HostRequest {
  destination: string | null;
  request: Pick<HttpRequest, "method" | "path" | "headers" | "body">;
  options: HostOptions | null;
}

export interface HostDue {
  tag: "after" | "at";
  val: bigint;
}

/** Identifies a signal, which is an event that ends a wait with the same name and key. */
export interface Address {
  name: string;
  key: string;
}

export interface Child {
  flow: string;
  input: Uint8Array;
  sourceKey: string | null;
}

export interface HostWrite {
  key: string;
  value: Uint8Array | null;
  version: bigint | null;
}

export interface HostRange {
  prefix: string;
  after: string | null;
  limit: number;
}

/** Whom a step is for, if not the run's own connection. */
export type Scope = { tag: "tenant" } | { tag: "connection"; val: string };

/** With a `scope`, which is no part of the WIT's type, a step is passed to `startIn`. */
export type Step = BareStep & { scope?: Scope };

type BareStep =
  | { tag: "request"; val: HostRequest }
  | { tag: "sleep"; val: HostDue }
  | { tag: "wait"; val: [Address, HostDue | null] }
  | { tag: "create-callback" }
  | { tag: "wait-callback"; val: [string, HostDue | null] }
  | { tag: "start" | "call"; val: Child }
  | { tag: "signal"; val: [Address, Uint8Array] }
  | { tag: "respond"; val: HostResponse }
  | { tag: "get-records"; val: string[] }
  | { tag: "list-records"; val: HostRange }
  | { tag: "begin-round" }
  | { tag: "delete-records"; val: [HostRange, bigint | null] }
  | { tag: "write-records"; val: HostWrite[] };

export type Outcome<Kind = HostErrorKind> =
  | { tag: "response"; val: HostResponse }
  | { tag: "error"; val: { kind: Kind; message: string } };

/** An outcome as the host reports it. Flows see `run-cancelled` as `cancelled`. */
export type HostOutcome = Outcome<HostErrorKind | "run-cancelled">;

/** The result of the host's `next`: a step has ended, or the timer that was passed to `next` has run out. */
export interface Completion {
  handle: number;
  outcome: HostOutcome | { tag: "timer" };
  /** The milliseconds for which that timer has run. */
  elapsed: bigint;
}

/** The host's `steps` interface, without `next`, which whoever drives the flow calls. */
export interface StepHost {
  start(step: Step): number;
  startIn(step: Step, scope: Scope): number;
  connection(): string | null;
  /** Gives up a step that has not completed. */
  withdraw(handle: number): void;
  /** Sets whether the steps that start from now on are carried out even if the run is cancelled. */
  shield(isShielded: boolean): void;
  tag(tag: string): void;
  progress(value: Uint8Array): void;
  emit(name: string, value: Uint8Array): void;
  stateLimit(): number | null;
  now(): number;
}
