// Results of the search box, for text that is not an ID.

import { orElse } from "../api.js";
import { emptyState, heading, link, notice, panel, withCode } from "../components.js";
import { fetchPage } from "../lists.js";
import { can, canRead, ownTenant } from "../session.js";
import { eventTable } from "./events.js";
import { messageTable } from "./messages.js";
import { runTable } from "./runs.js";
import { tenantTable } from "./tenants.js";

const ROWS = 5;
const TENANT_NAME = /^[a-z0-9][a-z0-9_-]{0,61}$/;
const RECEIPT_ID = /^rcp_[0-9a-f]{32}$/;
/** @type {[title: string, "runs" | "events" | "messages", "tag" | "waiting_for" | "receipt" | "type" | "key"][]} */
const SEARCHES = [
  ["Runs with this tag", "runs", "tag"],
  ["Runs that wait for this key", "runs", "waiting_for"],
  ["Events of this receipt", "events", "receipt"],
  ["Events of this type", "events", "type"],
  ["Events with this key", "events", "key"],
  ["Messages of this type", "messages", "type"],
  ["Messages with this key", "messages", "key"],
];
/** @type {Record<string, Function>} */
const TABLES = { runs: runTable, events: eventTable, messages: messageTable };

/** @param {View} view */
export async function search({ query, get }) {
  const text = query.get("q") ?? "";
  const tenants = await findTenants(get, text.toLowerCase());
  const viewAll = tenants.length === ROWS && link("View all", "/tenants", { prefix: text.toLowerCase() });
  const results = tenants.length > 0 ? [panel("Tenants", [viewAll], tenantTable(tenants, ""))] : [];
  // Tags and keys can contain customers' data, so only some tokens may search by them.
  const applies = {
    tag: canRead() || can("start_run"),
    waiting_for: canRead(),
    key: canRead(),
    type: true,
    receipt: RECEIPT_ID.test(text),
  };
  for (const [title, subject, parameter] of text ? SEARCHES : []) {
    if (!applies[parameter] || !can(`list_${subject}`)) continue;
    // The host also stores the requests and timers of flows as messages. This leaves them out.
    const filter = subject === "messages" ? { kind: /** @type {const} */ ("message") } : {};
    const { items, next } = await fetchPage(get, `/api/v1/${subject}`, { [parameter]: text, limit: ROWS, ...filter });
    const more = items.length
      ? link("View all", `/${subject}`, { [parameter]: text })
      : link("Search older", `/${subject}`, { [parameter]: text, after: next });
    // A search scans a bounded number of rows, so a page with a cursor can be empty although older matches exist.
    if (items.length || next) results.push(panel(title, [more], TABLES[subject](items, "No recent matches.")));
  }
  const limitation = `This token may not search by ${applies.tag ? "keys" : "tags or keys"} without the role \`read\`.`;
  const empty = applies.key
    ? "No tenant has this name, and nothing has this tag, type or key."
    : "Nothing matches among what this token may search.";
  return [
    heading("Search", { description: `Matches for “${text}”.` }),
    applies.key ? null : notice("info", withCode(limitation)),
    results.length ? results : emptyState(empty),
  ];
}

/** Finds tenants by the start of their name, or by all of it if the token cannot list them. @param {Get} get */
async function findTenants(get, name) {
  if (!TENANT_NAME.test(name)) return [];
  if (can("list_tenants")) return (await fetchPage(get, "/api/v1/tenants", { prefix: name, limit: ROWS })).items;
  if (!can("show_tenant") || (ownTenant() ?? name) !== name) return [];
  const tenant = await get("/api/v1/tenants/{tenant}", { tenant: name }).catch(orElse(404, null));
  return tenant ? [tenant] : [];
}
