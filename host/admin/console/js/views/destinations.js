// The list of destinations, and the page of one.
//
// A *destination* is an API or receiver that packs may send to. A *binding* is one tenant's overrides for a shared
// destination, and a *gate* is the setting that pauses or closes delivery to it.

import { REDRIVE, applyToAll } from "../actions/bulk.js";
import {
  bindDestination,
  createDestination,
  editDestination,
  removeDestination,
  unbindDestination,
} from "../actions/destinations.js";
import { maySetGates, pauseLane, resumeLane } from "../actions/lanes.js";
import {
  badge,
  clip,
  heading,
  link,
  notice,
  panel,
  propertyList,
  rowActions,
  section,
  table,
  tenantLink,
  withCode,
} from "../components.js";
import { count, duration } from "../format.js";
import { TENANT_FILTER, fetchPage, filters, pager } from "../lists.js";
import { ownTenant } from "../session.js";
import { failingLanes, failureCause } from "./alerts.js";
import { messageTable } from "./messages.js";

/** @param {View} view */
export async function destinations({ path, query, get }) {
  const tenant = ownTenant() ?? query.get("tenant");
  return [
    heading("Destinations", {
      description: tenant
        ? `Endpoints that belong to ${tenant}.`
        : "Endpoints that all tenants share. Filter by a tenant to see its own.",
      actions: [createDestination(tenant)],
    }),
    filters(path, query, [{ ...TENANT_FILTER, placeholder: "shared" }]),
    await destinationTable(get, tenant),
  ];
}

/** Fetches and renders a tenant's own destinations, or the shared ones if `tenant` is null. @param {Get} get */
export async function destinationTable(get, tenant) {
  const [{ items }, lanes] = await Promise.all([
    get("/api/v1/destinations", { tenant }),
    get("/api/v1/lanes", { tenant, degraded: true }),
  ]);
  /** @type {Columns<"DestinationStatus">} */
  const columns = [
    ["Destination", ({ name }) => link(name, `/destinations/${name}`), "name primary"],
    ["Status", (item) => status(item, lanes), "fit"],
    ["URL", ({ settings }) => clip(settings?.url), "clip"],
    tenant
      ? ["Subscribes to", ({ settings }) => clip(settings?.subscribe?.join(", ")), "clip"]
      : ["Defined in", origin, "fit"],
    ["Signing secret", ({ settings }) => settings?.secret, "name"],
    ["Credential", ({ settings }) => settings?.credential, "name"],
    ["Rate limit", ({ settings }) => settings?.rate_limit, "fit"],
  ];
  return table("Destinations", columns, items, ({ name }) => name, "No destinations yet.");
}

/** @param {View} view */
export async function destination({ id, path, query, get }) {
  const [item, lanes, messages, bindings] = await Promise.all([
    get("/api/v1/destinations/{name}", { name: id }),
    get("/api/v1/lanes", { destination: id, degraded: true }),
    get("/api/v1/messages", { destination: id, limit: 8 }),
    ownerOf(id)
      ? null
      : fetchPage(get, "/api/v1/destinations/{name}/bindings", { name: id, after: query.get("after") }),
  ]);
  const target = { destination: id, tenant: ownerOf(id) };
  const gate = gateOf(item, lanes);
  return [
    heading(id, {
      state: status(item, lanes),
      description: item.settings?.url,
      actions: [
        applyToAll(REDRIVE, { destination: id, state: "failed" }),
        gate ? resumeLane(gate, lanes.gates) : pauseLane(target, lanes.gates),
        // Only a destination that was set through the API can be changed here, unlike one in the configuration file.
        item.origin === "set" && editDestination(item),
        item.origin === "set" && maySetGates(id, lanes.gates) && removeDestination(item),
      ],
    }),
    item.error ? notice("bad", item.error) : null,
    failingLanes(lanes)
      .slice(0, 3)
      .map((lane) => notice("bad", `Delivery for ${lane.tenant} is failing: `, withCode(failureCause(lane)))),
    item.missing_secrets.slice(0, 3).map(({ reason }) => notice("warn", reason)),
    settingSection(item),
    panel(
      "Latest messages",
      [link("Lanes", "/operations", target), link("View all", "/messages", { ...target, kind: "all" })],
      messageTable(messages.items, "No recent messages."),
    ),
    bindings &&
      panel("Bindings", [bindDestination(id)], bindingTable(id, bindings.items), pager(path, query, bindings.next)),
  ];
}

/** A tenant's own destination is named `TENANT.NAME`. */
const ownerOf = (name) => (name.includes(".") ? name.split(".")[0] : null);

/** @param {Schema<"DestinationStatus">} item */
const origin = (item) => (item.origin === "configuration" ? "Configuration file" : "API");

/**
 * Returns the gate that holds all messages to a destination, if any.
 * @param {Schema<"DestinationStatus">} item
 * @param {Schema<"Lanes">} lanes
 */
function gateOf({ name }, { gates }) {
  return gates.find((gate) => gate.destination === name && [null, ownerOf(name)].includes(gate.tenant));
}

/** @param {Schema<"DestinationStatus">} item @param {Schema<"Lanes">} lanes */
function status(item, lanes) {
  const gate = gateOf(item, lanes);
  // A removed destination is still listed while it has pending messages.
  if (item.origin === "removed") return badge("removed");
  if (!item.settings) return badge("unusable", "bad");
  if (gate) return badge(gate.gate);
  if (failingLanes(lanes).some((lane) => lane.destination === item.name)) return badge("failing");
  return item.missing_secrets.length ? badge("secret missing", "warn") : badge("enabled", "good");
}

/** @param {Schema<"DestinationStatus">} item */
function settingSection(item) {
  const { settings, pending } = item;
  if (!settings) return null;
  const list = propertyList([
    ["Defined in", origin(item)],
    ["Pending messages", pending && `${count(pending.messages)}${pending.has_more ? "+" : ""}`],
    ["Subscribes to", settings.subscribe?.join(", ")],
    // Only a database has `connections`, and signing does not apply to it.
    ["Signing secret", settings.connections ? null : (settings.secret ?? "none")],
    ["Credential", settings.credential],
    ["Rate limit per tenant", settings.rate_limit],
    ["Total rate limit", settings.total_rate_limit],
    ["Timeout", settings.deadline_ms ? duration(settings.deadline_ms) : "15 s, or 5 min for a step's write to an API"],
    ["Attempts", count(settings.attempts_max)],
    ["Packs may limit retries", settings.pack_retries ? "yes" : "no"],
    ["Backoff", `${duration(settings.retry_initial_ms)} to ${duration(settings.retry_max_ms)}`],
    ["Permanent statuses", settings.permanent_statuses?.join(", ")],
    ["Redirect hosts", settings.redirect_hosts?.join(", ")],
    ["HTTP/2", settings.http2 ? "offered" : null],
    ["Lists in forms", settings.list_brackets ? "with brackets" : null],
    ["Writes", guarantee(settings.receipt_days)],
    ["Trusted packs", settings.trusted_packs?.join(", ")],
    ["Connections per host", settings.connections],
    ["Response rules", settings.response_rules?.length],
    ["Headers", settings.headers && JSON.stringify(settings.headers)],
    ["Unknown outcomes", settings.uncertain ?? "hold the writes that are not safe to repeat"],
    ["Safe to repeat", settings.idempotent?.join(", ")],
    ["Hours for which the API remembers a key", settings.idempotency_key_hours],
    ["Ordering", settings.ordering ?? "each key in order"],
    [
      "In flight per lane",
      `${settings.in_flight_messages ?? "Adaptive number of"} messages, ${settings.in_flight_mib ?? 16} MiB`,
    ],
    ["Initial adaptive limit", settings.in_flight_initial],
    ["Weight", settings.weight],
  ]);
  return section("Settings", list);
}

/**
 * Describes the writes to a database. A *receipt* is a row that commits with a write, so that a retry which finds it
 * does not write again. Other destinations have no `receiptDays`.
 */
function guarantee(receiptDays) {
  if (receiptDays == null) return null;
  return receiptDays > 0 ? `Exactly once, with receipts for ${receiptDays} days` : "At least once, without receipts";
}

function bindingTable(name, bindings) {
  /** @type {Columns<"Binding">} */
  const columns = [
    ["Tenant", ({ tenant }) => tenantLink(tenant), "name primary"],
    ["URL", ({ url }) => url, "wide"],
    ["Credential", ({ credential }) => credential, "name"],
    ["Rate limit", ({ rate_limit }) => rate_limit, "fit"],
    rowActions(({ tenant }) => [unbindDestination(name, tenant)]),
  ];
  return table(
    "Bindings",
    columns,
    bindings,
    ({ tenant }) => tenant,
    "No tenant overrides the URL, credential or rate limit.",
  );
}
