// Installs `Request`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { FetchRequest } from "../sdk/request.js";

// Unlike `fetch`, a `Request` has a normalized URL and always a signal. Mentioning these makes the build include them.
export const needs = [AbortController, URL];

install({ Request: FetchRequest });
