// API tokens and the audit log.

import { createToken, revokeToken } from "../actions/tokens.js";
import { badge, heading, hint, rowActions, table, time } from "../components.js";
import { h } from "../dom.js";
import { now } from "../format.js";
import { TENANT_FILTER, TIME_FILTERS, emptyText, fetchPage, filterOf, filters, pager } from "../lists.js";

/** @type {Columns<"Token">} */
const TOKEN_COLUMNS = [
  ["Token", ({ name }) => name, "wide primary"],
  ["Roles", ({ roles }) => roles.join(", "), "fit"],
  ["Tenant", ({ tenant }) => tenant ?? "(all)", "name tenant-column"],
  ["Created", ({ created_at }) => time(created_at), "fit"],
  ["Created by", ({ created_by }) => created_by, "name"],
  [
    "Expires",
    ({ expires_at: at }) => (at && Date.parse(at) <= now() ? badge("expired") : (time(at) ?? "never")),
    "fit",
  ],
  rowActions((token) => [revokeToken(token)]),
];

/** @param {View} view */
export async function tokens({ path, query, get }) {
  const filter = filterOf(query, [TENANT_FILTER]);
  const page = await fetchPage(get, "/api/v1/tokens", filter);
  const empty = emptyText("tokens", query, page, "Give each person and application its own.");
  return [
    heading("Tokens", {
      description: "Access to the API and this console, limited by role and tenant.",
      actions: [createToken(filter.tenant)],
    }),
    filters(path, query, [TENANT_FILTER]),
    table("Tokens", TOKEN_COLUMNS, page.items, (token) => `${token.tenant}/${token.name}`, empty),
    pager(path, query, page.next),
  ];
}

/** @type {Filters<"/api/v1/audit">} */
const AUDIT_FILTERS = [
  { name: "actor", label: "Actor" },
  { name: "operation", label: "Operation", placeholder: "create_token, …" },
  TENANT_FILTER,
  ...TIME_FILTERS,
];

const READS_FILTER = { name: "reads", label: "Include reads", options: ["true"], placeholder: "no" };

/** @type {Columns<"AuditEntry">} */
const AUDIT_COLUMNS = [
  ["Time", ({ at }) => time(at), "fit"],
  ["Operation", ({ operation }) => operation, "fit primary"],
  // An entry has no status if its request is still running or was interrupted, so it may have taken effect.
  ["Result", ({ status }) => (status ? badge(String(status), status < 400 ? "good" : "bad") : badge("unknown")), "fit"],
  ["Actor", ({ actor, address }) => [actor, hint(address)], "name"],
  ["Tenant", ({ tenant }) => tenant, "name tenant-column"],
  ["Target", ({ path, details }) => [h("code", null, path.replace("/api/v1/", "")), hint(describe(details))], "wide"],
];

function describe(details) {
  return Object.entries(details)
    .map(([name, value]) => `${name}: ${value?.constructor === Object ? JSON.stringify(value) : value}`)
    .join(" · ");
}

/** @param {View} view */
export async function audit({ path, query, get }) {
  // An operation that is asked for by name may be a read.
  const changesOnly = !query.get("reads") && !query.get("operation");
  const page = await fetchPage(get, "/api/v1/audit", { ...filterOf(query, AUDIT_FILTERS), changes_only: changesOnly });
  return [
    heading("Audit log", { description: "Changes made through the API, the CLI and this console, newest first." }),
    filters(path, query, [...AUDIT_FILTERS, READS_FILTER]),
    table("Audit log", AUDIT_COLUMNS, page.items, ({ id }) => id, emptyText("entries", query, page, "")),
    pager(path, query, page.next),
  ];
}
