/**
 * Write a connector for Forebay.
 *
 * Awaiting a request is a *step*. The host stops the flow, sends the request and records the response. It then runs the
 * flow again from the start, answering finished steps from the record. `Date`, `Math.random` and `config` return the
 * same values on every call.
 *
 * @module
 */

export { config } from "./config.js";
export { connector } from "./connector.js";
export type { Connector, ReadRequest } from "./connector.js";
export type { Context, Due, Event, Message, MessageOptions, Output, Trigger } from "./context.js";
export { Failure, StepError } from "./failure.js";
export type { FailureKind, StepErrorKind } from "./failure.js";
export type { Content, HttpResponse, Payload, RequestOptions } from "./http.js";
export type { Destination, Response, StepOptions } from "./step.js";
