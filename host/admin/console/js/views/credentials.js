// Credential list view.

import { authorizeCredential, removeCredential, setCredential } from "../actions/credentials.js";
import { badge, heading, hint, rowActions, table, time } from "../components.js";
import { TENANT_FILTER, emptyText, fetchPage, filterOf, filters, pager } from "../lists.js";

/** @type {Columns<"Credential">} */
const COLUMNS = [
  ["Credential", ({ name }) => name, "fit primary"],
  ["Tenant", ({ tenant }) => tenant ?? "(shared)", "fit"],
  ["Type", ({ type }) => type, "fit"],
  ["State", ({ state, error }) => [state === "ready" ? badge(state, "good") : badge(state), hint(error)], "wide"],
  ["Changed", ({ changed_at }) => time(changed_at), "fit"],
  rowActions((item) => [
    item.type === "oauth2" && authorizeCredential(item),
    setCredential(item),
    removeCredential(item),
  ]),
];

/** @param {View} view */
export async function credentials({ path, query, get }) {
  const filter = filterOf(query, [TENANT_FILTER]);
  const page = await fetchPage(get, "/api/v1/credentials", filter);
  const empty = emptyText("credentials", query, page, "Store one, then name it in a destination.");
  return [
    heading("Credentials", {
      description: "Added to outgoing requests by the host. They are stored encrypted and cannot be read back.",
      actions: [setCredential({ tenant: filter.tenant })],
    }),
    filters(path, query, [TENANT_FILTER]),
    table("Credentials", COLUMNS, page.items, (item) => `${item.tenant}/${item.name}`, empty),
    pager(path, query, page.next),
  ];
}
