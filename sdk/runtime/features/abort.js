// Installs `AbortController` and `AbortSignal`, if the pack mentions them. See ../features.js.

import { install } from "../install.js";
import { FlowAbortController, FlowAbortSignal } from "../sdk/abort.js";

// The build does not search the SDK for the names of features, so this mentions those that sdk/abort.ts needs.
export const needs = [DOMException, Event, EventTarget];

install({ AbortController: FlowAbortController, AbortSignal: FlowAbortSignal });
