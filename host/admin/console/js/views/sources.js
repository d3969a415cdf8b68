// The state that packs keep for their sources.

import { deleteState } from "../actions/work.js";
import { body, emptyState, heading, link, panel, propertyList, table, time } from "../components.js";
import { bytes } from "../format.js";
import { fetchPage, pager } from "../lists.js";
import { eventTable } from "./events.js";

/** @param {View} view */
export async function sources({ path, query, get }) {
  const { tenant, pack, after } = Object.fromEntries(query);
  const page = await fetchPage(get, "/api/v1/states", { tenant, pack, after });
  /** @type {Columns<"StateSummary">} */
  const columns = [
    ["Source", ({ key }) => link(key, "/source", { tenant, pack, key }), "wide primary"],
    ["Size", (state) => bytes(state.bytes), "number"],
    ["Updated", (state) => time(state.updated_at), "fit"],
    ["Expires", (state) => time(state.expire_at), "fit"],
  ];
  return [
    heading("Sources", { description: `Sources for which ${pack} keeps state in ${tenant}.` }),
    table("Sources", columns, page.items, ({ key }) => key, "No source has state."),
    pager(path, query, page.next),
  ];
}

/** @param {View} view */
export async function source({ query, get }) {
  const { tenant, pack, key } = Object.fromEntries(query);
  const id = { tenant, pack, key };
  const [state, events] = await Promise.all([
    get("/api/v1/state", id).catch((error) => (error.status === 404 ? null : Promise.reject(error))),
    fetchPage(get, "/api/v1/events", { ...id, limit: 10 }),
  ]);
  return [
    heading(`Source ${key}`, {
      description: link(`All sources of ${pack} in ${tenant}`, "/sources", { tenant, pack }),
    }),
    panel(
      "State",
      [state && deleteState(id)],
      state
        ? [
            propertyList([
              ["Updated", time(state.updated_at)],
              ["Expires", time(state.expire_at) ?? "never"],
            ]),
            body(state.value, null),
          ]
        : emptyState("This source has no state."),
    ),
    panel("Latest events", [link("View all", "/events", id)], eventTable(events.items, "No recent events.")),
  ];
}
