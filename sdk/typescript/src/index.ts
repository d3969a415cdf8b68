/**
 * Write a connector for Forebay.
 *
 * A request is a *step*. The host sends it, records the response and lets the flow continue. After a crash, or to save
 * memory, the host runs the flow again from the start and answers finished steps from the record, in their original
 * order. `Date`, `Math.random` and `config` return the same values each time.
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
