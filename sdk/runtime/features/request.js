import { install } from "../install.js";
import { FetchRequest } from "../sdk/request.js";

// Unlike `fetch`, a `Request` has a normalized URL and always a signal.
export const needs = [AbortController, URL];

install({ Request: FetchRequest });
