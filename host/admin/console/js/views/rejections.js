// The list of webhook requests that this host has recently rejected, each with its likely cause.

import { badge, heading, table, time, withCode } from "../components.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { TENANT_FILTER, filters } from "../lists.js";

/** @type {Filters<"/api/v1/rejections">} */
const FILTERS = [TENANT_FILTER, { name: "route", label: "Route" }];

/** @type {Columns<"Rejection">} */
const COLUMNS = [
  ["Last seen", (entry) => time(entry.last_at), "fit"],
  ["Route", (entry) => (entry.tenant ? `${entry.tenant}/${entry.route}` : entry.route), "name"],
  ["Response", (entry) => badge(`${entry.status} ${entry.reason}`, "warn"), "fit"],
  [
    "Likely cause",
    (entry) => [
      withCode(entry.likely_cause),
      h("p", { class: "description" }, `Headers: ${entry.header_names.join(", ")}`),
    ],
    "wide",
  ],
  ["Requests", (entry) => count(entry.count), "number"],
];

/** @param {View} view */
export async function rejections({ path, query, get }) {
  const filter = Object.fromEntries(FILTERS.map(({ name }) => [name, query.get(name)]));
  const { items } = await get("/api/v1/rejections", filter);
  /** @param {Schema<"Rejection">} entry */
  const key = (entry) => [entry.tenant, entry.route, entry.reason, entry.at].join("/");
  return [
    heading("Rejections", { description: "Webhook requests that this host rejected, most recent first." }),
    filters(path, query, FILTERS),
    table("Rejections", COLUMNS, items, key, "No matching rejections since this host started."),
  ];
}
