import { install } from "../install.js";
import { FlowAbortController, FlowAbortSignal } from "../sdk/abort.js";

// The SDK selects no features, so this names what its module needs.
export const needs = [DOMException, Event, EventTarget];

install({ AbortController: FlowAbortController, AbortSignal: FlowAbortSignal });
