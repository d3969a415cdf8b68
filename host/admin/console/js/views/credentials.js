// The operator's own credentials, and the apps that customers connect to. The API stores both as credentials.

import { connect } from "../actions/connections.js";
import {
  authorizeCredential,
  changeCredential,
  createApp,
  createCredential,
  removeCredential,
  showApp,
} from "../actions/credentials.js";
import { badge, heading, hint, link, rowActions, table, time } from "../components.js";
import { TENANT_FILTER, emptyText, fetchPage, filterOf, filters, pager } from "../lists.js";
import { ownTenant } from "../session.js";

/** @type {Filters<"/api/v1/credentials">} */
const FILTERS = [TENANT_FILTER, { name: "name", label: "Name" }];

/** @type {Columns<"Credential">} */
const CREDENTIAL_COLUMNS = [
  ["Credential", ({ name }) => name, "name primary"],
  ["Tenant", ({ tenant }) => tenant ?? "(shared)", "name"],
  ["Type", ({ type }) => type, "fit"],
  ["State", ({ state, error }) => [badge(state), hint(error)], "wide"],
  ["Changed", ({ changed_at }) => time(changed_at), "fit"],
  rowActions((item) => [authorizeCredential(item), changeCredential(item), removeCredential(item)]),
];

/** @type {Columns<"Credential">} */
const APP_COLUMNS = [
  ["App", ({ name }) => name, "wide primary"],
  ["Customers", ({ type }) => (type === "form" ? "Enter a key" : "Give consent (OAuth2)"), "fit"],
  ["Connections", ({ name }) => link("Connections", "/connections", { app: name }), "fit"],
  ["Changed", ({ changed_at }) => time(changed_at), "fit"],
  rowActions((item) => [showApp(item), connect(item), changeCredential(item), removeCredential(item)]),
];

/** @param {View} view */
export async function credentials({ path, query, get }) {
  const filter = filterOf(query, FILTERS);
  const page = await fetchPage(get, "/api/v1/credentials", { ...filter, apps: false });
  const empty = emptyText("credentials", query, page, "Store one, then name it in a destination.");
  return [
    heading("Credentials", {
      description: "Your own passwords and keys, which the host adds to requests. They cannot be read back.",
      actions: [createCredential(filter.tenant)],
    }),
    filters(path, query, FILTERS),
    table("Credentials", CREDENTIAL_COLUMNS, page.items, (item) => `${item.tenant}/${item.name}`, empty),
    pager(path, query, page.next),
  ];
}

/** @param {View} view */
export async function apps({ path, query, get }) {
  const page = await fetchPage(get, "/api/v1/credentials", { ...filterOf(query, []), apps: true });
  const empty = ownTenant() ? "Only tokens for all tenants can see apps." : emptyText("apps", query, page, "");
  return [
    heading("Apps", { description: "Each defines how customers connect to one provider.", actions: [createApp()] }),
    table("Apps", APP_COLUMNS, page.items, ({ name }) => name, empty),
    pager(path, query, page.next),
  ];
}
