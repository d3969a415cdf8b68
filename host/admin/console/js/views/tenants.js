// Tenant list and detail views.

import { createDestination } from "../actions/destinations.js";
import {
  createTenant,
  deleteTenant,
  disableTenant,
  editPackSettings,
  editTenant,
  removeSecret,
  scheduleActions,
  setSecret,
  toggleSuspension,
} from "../actions/tenants.js";
import { badge, clip, heading, link, notice, panel, rowActions, section, table, time } from "../components.js";
import { h } from "../dom.js";
import { bytes, count } from "../format.js";
import { emptyText, fetchPage, filterOf, filters, pager } from "../lists.js";
import { canOpen, sectionOf } from "../navigation.js";
import { can, ownTenant } from "../session.js";
import { destinationTable } from "./destinations.js";
import { routeTable } from "./routes.js";

/** @type {Filters<"/api/v1/tenants">} */
const FILTERS = [
  { name: "state", label: "State", options: ["active", "suspended", "disabled", "deleting"] },
  { name: "prefix", label: "Name starts with" },
];

/** @param {Schema<"Tenant">} tenant */
const packList = ({ packs }) => (packs === null ? "all" : packs.join(", ") || "none");

/** Formats an amount, with its limit if it has one. */
const outOf = (format, used, max) => (max === null ? format(used) : `${format(used)} of ${format(max)}`);

/** @param {Schema<"Tenant">} tenant */
const storedBytes = ({ storage }) => outOf(bytes, storage.bytes, storage.bytes_max);

/** @param {Schema<"Tenant">} tenant */
const storedRows = ({ storage }) => outOf(count, storage.rows, storage.rows_max);

/** What happens at each level of the storage quota. */
const QUOTA_NOTICES = {
  near: "This tenant is near its storage quota, at which new webhooks, sends and replays are refused.",
  reached: "This tenant has reached its storage quota. New webhooks, sends and replays are refused.",
  overrun: "This tenant stores twice its quota or more. New input is refused, and timers and schedules wait.",
  runaway: "This tenant stores twenty times its quota or more. New input is refused, and all runs wait.",
};

/** @type {Columns<"Tenant">} */
const COLUMNS = [
  ["Tenant", ({ name }) => link(name, `/tenants/${name}`), "clip primary"],
  ["State", ({ state }) => badge(state), "fit"],
  ["Packs", (item) => clip(packList(item)), "clip"],
  ["Stored", storedBytes, "number"],
  ["Rows", storedRows, "number"],
  ["Quota", ({ storage }) => (storage.level === "ok" ? null : badge(storage.level)), "fit"],
  ["Weight", ({ weight }) => weight, "number"],
  ["Defined in", ({ configured }) => (configured ? "Configuration file" : "API"), "fit"],
  rowActions((item) => [toggleSuspension(item)]),
];

/** @param {View} view */
export async function tenants(view) {
  const id = ownTenant();
  if (id) return tenant({ ...view, id });
  const { path, query, get } = view;
  const page = await fetchPage(get, "/api/v1/tenants", filterOf(query, FILTERS));
  return [
    heading("Tenants", {
      description: "Each tenant is a customer with its own routes, data, secrets and share of capacity.",
      actions: [createTenant()],
    }),
    filters(path, query, FILTERS),
    table("Tenants", COLUMNS, page.items, ({ name }) => name, emptyText("tenants", query, page, "")),
    pager(path, query, page.next),
  ];
}

/** @param {View} view */
export async function tenant({ id: tenant, path, query, get }) {
  const item = await get("/api/v1/tenants/{tenant}", { tenant });
  if (item.state === "deleting") {
    const { events = 0, messages = 0 } = item.erasure ?? {};
    return [
      heading(tenant, { state: badge(item.state) }),
      notice("warn", `Erased so far: ${count(events)} events and ${count(messages)} messages.`),
    ];
  }
  const [routes, destinations, secrets, packs] = await Promise.all([
    routeTable(get, tenant),
    destinationTable(get, tenant),
    fetchPage(get, "/api/v1/tenants/{tenant}/secrets", { tenant, after: query.get("after") }),
    activePacks(get, item),
  ]);
  const { level } = item.storage;
  const stored = `Stored: ${storedBytes(item)} · In blobs: ${bytes(item.storage.blob_bytes)} · Rows: ${storedRows(item)}`;
  const related = ["/runs", "/events", "/messages", "/lanes", "/credentials", "/tokens", "/audit"].filter(canOpen);
  return [
    heading(tenant, {
      state: badge(item.state),
      description: `Weight ${item.weight} · Packs: ${packList(item)} · ${stored}`,
      actions: [
        toggleSuspension(item),
        disableTenant(item),
        editTenant(item),
        item.configured ? null : deleteTenant(item),
      ],
    }),
    level === "ok" ? null : notice(level === "near" ? "warn" : "bad", QUOTA_NOTICES[level]),
    h(
      "nav",
      { class: "tabs", "aria-label": "Related" },
      related.map((view) => link(sectionOf(view).name, view, { tenant })),
    ),
    section("Routes", routes),
    panel("Destinations", [createDestination(tenant)], destinations),
    panel("Secrets", [setSecret(tenant)], secretTable(tenant, secrets.items), pager(path, query, secrets.next)),
    section("Packs", packTable(tenant, packs)),
  ];
}

/** The schedules of one pack in one tenant. @param {View} view */
export async function schedules({ query, get }) {
  const { tenant, pack } = Object.fromEntries(query);
  const { items } = await get("/api/v1/packs/{pack}/schedules/{tenant}", { pack, tenant });
  /** @type {Columns<"TenantSchedule">} */
  const columns = [
    ["Schedule", ({ name }) => name, "fit primary"],
    ["State", ({ state }) => badge(state), "fit"],
    ["App", ({ app }) => app && link(app, "/credentials", { tenant, name: app }), "fit"],
    ["Cadence", ({ cadence, every_seconds }) => `${cadence}${every_seconds ? ", for this tenant" : ""}`, "wide"],
    ["Next run", ({ next_at }) => time(next_at), "fit"],
    rowActions((item) => scheduleActions(tenant, pack, item)),
  ];
  return [
    heading("Schedules", { description: `Schedules of ${pack} in ${tenant}.` }),
    table("Schedules", columns, items, ({ name }) => name, "This pack has no schedules."),
  ];
}

/**
 * Returns the names of the tenant's active packs. A tenant's own token knows only those with routes.
 * @param {Get} get
 * @param {Schema<"Tenant">} tenant
 */
async function activePacks(get, { packs }) {
  const active = can("list_packs")
    ? (await get("/api/v1/packs")).items.filter(({ stage }) => stage === "active")
    : (await get("/api/v1/routes")).items;
  return [...new Set(active.map(({ pack }) => pack))].filter((pack) => packs?.includes(pack) ?? true);
}

function secretTable(tenant, secrets) {
  /** @type {Columns<"StoredSecret">} */
  const columns = [
    ["Secret", ({ name }) => name, "wide primary"],
    ["Values", ({ values }) => values, "number"],
    ["Changed", ({ changed_at }) => time(changed_at), "fit"],
    rowActions(({ name }) => [setSecret(tenant, name), removeSecret(tenant, name)]),
  ];
  return table("Secrets", columns, secrets, ({ name }) => name, "No stored secrets. Secret files are not listed.");
}

function packTable(tenant, packs) {
  /** @type {Column<string>[]} */
  const columns = [
    ["Pack", (pack) => pack, "wide primary"],
    ["Records", (pack) => can("list_records") && link("Records", "/records", { tenant, pack }), "fit"],
    ["State", (pack) => can("list_records") && link("Sources", "/records", { tenant, pack, kind: "state" }), "fit"],
    ["Schedules", (pack) => link("Schedules", "/schedules", { tenant, pack }), "fit"],
    [
      "Timers",
      (pack) => link("Pending timers", "/messages", { tenant, destination: `timer:${pack}`, state: "scheduled" }),
      "fit",
    ],
    rowActions((pack) => [editPackSettings(tenant, pack)]),
  ];
  return table("Packs", columns, packs, (pack) => pack, "No active packs.");
}
