// The list of destinations, and the page of one.
//
// A *destination* is an API or receiver that packs may send to. A *binding* is one tenant's overrides for a shared
// destination, and a *gate* is the setting that pauses or closes delivery to it.

import { redriveAll } from "../actions/bulk.js";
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
import { fetchKeys, toText } from "../destination_keys.js";
import { count } from "../format.js";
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
      actions: [createDestination(await fetchKeys(get), tenant)],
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
  const [keys, item, lanes, messages, bindings] = await Promise.all([
    fetchKeys(get),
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
        redriveAll({ destination: id }),
        gate ? resumeLane(gate, lanes.gates) : pauseLane(target, lanes.gates),
        // Only a destination that was set through the API can be changed here, unlike one in the configuration file.
        item.origin === "set" && editDestination(keys, item),
        item.origin === "set" && maySetGates(id, lanes.gates) && removeDestination(item),
      ],
    }),
    item.error ? notice("bad", item.error) : null,
    failingLanes(lanes)
      .slice(0, 3)
      .map((lane) => notice("bad", `Delivery for ${lane.tenant} is failing: `, withCode(failureCause(lane)))),
    item.missing_secrets.slice(0, 3).map(({ reason }) => notice("warn", reason)),
    settingSection(keys, item),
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

/** @param {Options} keys @param {Schema<"DestinationStatus">} item */
function settingSection(keys, item) {
  const { settings, pending } = item;
  if (!settings) return null;
  const text = (name) => (settings[name] == null ? keys[name]["x-unset"] : toText(settings[name]));
  const list = propertyList([
    ["Defined in", origin(item)],
    ["Pending messages", pending && `${count(pending.messages)}${pending.has_more ? "+" : ""}`],
    ["Writes", guarantee(settings.receipt_days)],
    ...Object.keys(keys).map((name) => [name, text(name)]),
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
