// The list of tenants, which are the operator's customers. A token that is limited to one tenant gets that one's page.

import { createTenant, toggleSuspension } from "../actions/tenants.js";
import { badge, clip, emptyState, heading, rowActions, table, tenantLink } from "../components.js";
import { emptyText, fetchPage, filterOf, filters, pager } from "../lists.js";
import { can, ownTenant } from "../session.js";
import { packList, storedBytes, storedRows, tenant } from "./tenant.js";

/** @type {Filters<"/api/v1/tenants">} */
const FILTERS = [
  { name: "state", label: "State", options: ["active", "suspended", "disabled", "deleting"] },
  { name: "prefix", label: "Name starts with" },
];

/** @type {Columns<"Tenant">} */
const COLUMNS = [
  ["Tenant", ({ name }) => tenantLink(name), "wide primary"],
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
  const header = heading("Tenants", {
    description: "Each tenant is a customer with its own connections, data and share of capacity.",
    actions: [createTenant()],
  });
  if (!can("list_tenants")) return [header, emptyState("This token cannot list tenants. Search for one by its name.")];
  const page = await fetchPage(get, "/api/v1/tenants", filterOf(query, FILTERS));
  return [
    header,
    filters(path, query, FILTERS),
    tenantTable(page.items, emptyText("tenants", query, page, "")),
    pager(path, query, page.next),
  ];
}

/** @param {Schema<"Tenant">[]} rows @param {string} empty */
export function tenantTable(rows, empty) {
  return table("Tenants", COLUMNS, rows, ({ name }) => name, empty);
}
