/**
 * Write a connector for Forebay.
 *
 * A request, sleep, wait or child is a *step*. The host carries it out, records the outcome and lets the flow continue.
 * After a crash, or to save memory, the host runs the flow again from the start and answers finished steps from the
 * record, in their original order. `Date`, `Math.random` and `config` return the same values each time.
 *
 * @module
 */

export { blobFromJson } from "./blob.js";
export type { BlobJson } from "./blob.js";
export type { Collect, SourceRules } from "./collect.js";
export { config } from "./config.js";
export { connector } from "./connector.js";
export type { Connector, Flow, ReadRequest } from "./connector.js";
export type { Context, Event, Message, MessageOptions, Output, Trigger } from "./context.js";
export type { Callback, ChildOptions, RespondOptions, Signal, StartOptions, WaitOptions } from "./context.js";
export type { Destination, DestinationOptions, Refusal, Rows, StatementOptions, StepOptions } from "./destination.js";
export { days, hours, minutes, seconds } from "./duration.js";
export type { Due } from "./duration.js";
export { Failure, StepError, isCancelled } from "./failure.js";
export type { FailureKind, RetryRequestOptions, StepErrorKind } from "./failure.js";
export type { Fields } from "./fields.js";
export { ROUTE_SECRET } from "./http.js";
export type { Content, DeliveryOptions, RequestOptions } from "./http.js";
export type { HttpResponse, Payload, Response } from "./payload.js";
export type { ListOptions, RecordPage, RecordWrite, Records } from "./records.js";
export type { StoredRecord, SweepOptions, WriteOptions } from "./records.js";
export { sync } from "./sync.js";
export type { SkippedRecord, Sync, SyncDefinition, SyncPage, SyncProgress, SyncReport, SyncVersion } from "./sync.js";
export { parseJson, stringifyJson } from "./text.js";
export type { Key } from "./text.js";
