// Credential list view.

import { authorizeCredential, removeCredential, setCredential } from "../actions/credentials.js";
import { badge, heading, hint, rowActions, table, time } from "../components.js";
import { NAMESPACE_FILTER, emptyText, fetchPage, filterOf, filters, pager } from "../lists.js";

const COLUMNS = [
  ["Credential", ({ name }) => name, "fit primary"],
  ["Tenant", ({ namespace }) => namespace ?? "(shared)", "fit"],
  ["Type", ({ type }) => type, "fit"],
  ["State", ({ state, error }) => [state === "ready" ? badge(state, "good") : badge(state), hint(error)], "wide"],
  ["Changed", ({ changed_at }) => time(changed_at), "fit"],
  rowActions((item) => [
    item.type === "oauth2" && authorizeCredential(item),
    setCredential(item),
    removeCredential(item),
  ]),
];

export async function credentials({ path, query, get }) {
  const filter = filterOf(query, [NAMESPACE_FILTER]);
  const page = await fetchPage(get, "/api/v1/credentials", filter);
  const empty = emptyText("credentials", query, page, "Store one, then name it in a destination.");
  return [
    heading("Credentials", {
      description: "Added to outgoing requests by the host. They are stored encrypted and cannot be read back.",
      actions: [setCredential({ namespace: filter.namespace })],
    }),
    filters(path, query, [NAMESPACE_FILTER]),
    table("Credentials", COLUMNS, page.items, (item) => `${item.namespace}/${item.name}`, empty),
    pager(path, query, page.next),
  ];
}
