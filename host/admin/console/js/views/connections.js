// The list of connections. Each says that a tenant has connected its account at a provider, through one of the
// operator's apps.

import { disconnect, erase, reconnect } from "../actions/connections.js";
import { badge, heading, hint, idLink, rowActions, table, tenantLink, time } from "../components.js";
import { h } from "../dom.js";
import { TENANT_FILTER, emptyText, fetchPage, filterOf, filters, pager } from "../lists.js";
import { ownTenant } from "../session.js";

/** @type {Filters<"/api/v1/connections">} */
const FILTERS = [
  { name: "status", label: "Status", options: ["ready", "rejected", "connecting", "disconnecting", "removed"] },
  TENANT_FILTER,
  { name: "app", label: "App" },
  { name: "account", label: "Account ID" },
];

// Why a connection is rejected. Its *grant* is the OAuth2 tokens or the key that the customer has given.
/** @type {Partial<Record<Schema<"ConnectionCause">, string>>} */
const CAUSES = {
  key_rejected: "The provider no longer accepts the key.",
  revoked: "The grant has been revoked.",
  expired: "The grant has expired.",
  app_changed: "The app has changed, and the grant no longer fits it.",
};

/** @param {View} view */
export async function connections({ path, query, get }) {
  const page = await fetchPage(get, "/api/v1/connections", filterOf(query, FILTERS));
  const empty = emptyText("connections", query, page, "Define an app, and give a customer a link to it.");
  return [
    heading("Connections", { description: "Each links one account of a customer to an app." }),
    filters(path, query, FILTERS),
    connectionTable(page.items, empty, ownTenant()),
    pager(path, query, page.next),
  ];
}

/** Renders connections. Their tenants are named, unless all are of `tenant`. @param {Schema<"Connection">[]} rows */
export function connectionTable(rows, empty, tenant) {
  /** @type {Columns<"Connection">} */
  const columns = [
    !tenant && ["Tenant", (item) => tenantLink(item.tenant), "name tenant-column"],
    ["App", ({ app }) => app, "name primary"],
    ["Name", ({ name, id }) => [name, hint(id)], "name"],
    ["Status", status, "wide"],
    rows.some((item) => item.account || item.label || item.api_url) && [
      "Account",
      ({ account, label, api_url: url }) =>
        account || label || url ? [label ?? account, hint(label && account), hint(url)] : null,
      "name",
    ],
    ["Changed", (item) => time(item.changed_at), "fit"],
    rowActions((item) =>
      item.status === "removed" ? [erase(item)] : [item.status !== "disconnecting" && reconnect(item), disconnect(item)],
    ),
  ];
  return table("Connections", columns, rows, (item) => `${item.tenant}/${item.id ?? `${item.app}/${item.name}`}`, empty);
}

/** @param {Schema<"Connection">} connection */
function status({ status, cause, error, runs }) {
  const problem = (cause && CAUSES[cause]) ?? error;
  return [
    badge(status),
    // These are the runs of the packs' connect or disconnect flows, which the connection is waiting for.
    runs.map((id) => [" ", idLink(id)]),
    status === "rejected" && h("p", { class: "hint", title: error }, problem, " Ask the customer to reconnect."),
    status !== "rejected" && hint(error),
  ];
}
