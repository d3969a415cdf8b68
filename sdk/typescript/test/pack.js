import "./flows/cancellation.js";
import "./flows/connections.js";
import "./flows/content.js";
import "./flows/ending.js";
import "./flows/fetch.js";
import "./flows/http.js";
import "./flows/records.js";
import "./flows/retries.js";
import "./flows/sdk.js";
import "./flows/sync.js";
import "./flows/timers.js";
import "./flows/values.js";
import "./flows/waiting.js";
import { findConnector } from "./harness.js";

const FLOWS = ["main", "child", "echo", "page", "next", "square", "greet", "fail", "recurse", "deadlock", "parent"];

async function dispatch(ctx) {
  const { run, flows } = await findConnector();
  return (flows?.[ctx.event.route] ?? run)(ctx);
}

export default {
  flows: Object.fromEntries(FLOWS.map((name) => [name, dispatch])),
  // These cannot wait for `findConnector`.
  prepare: (ctx) => (ctx.event.text() === "read" ? { names: ["7", "8"] } : {}),
  encodeRead: (_, id) => ({ method: "GET", path: "/names", query: { id } }),
  decodeRead: (_, __, response) => Object.entries(response.json()),
};
