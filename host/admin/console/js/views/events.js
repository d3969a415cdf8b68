// Event list view.

import { REPLAY, applyToAll, applyToRows } from "../actions/bulk.js";
import { aside, badge, clip, heading, idLink, table, time } from "../components.js";
import { TENANT_FILTER, TIME_FILTERS, emptyText, fetchPage, filterOf, filters, pager, selection } from "../lists.js";
import { can } from "../session.js";
import { WORK_STATES, stateLabel } from "../states.js";

/** @type {Filters<"/api/v1/events">} */
const FILTERS = [
  { name: "state", label: "State", options: WORK_STATES },
  { name: "type", label: "Event type" },
  { name: "key", label: "Source or dedup key" },
  TENANT_FILTER,
  { name: "pack", label: "Pack", more: true },
  { name: "route", label: "Route", more: true },
  { name: "failure", label: "Failure", placeholder: "panic, rejected, …", more: true },
  ...TIME_FILTERS,
];

export const FIRST_EVENT_HINT = "Give your provider one of the URLs under “Routes”.";

/** @param {View} view */
export async function events({ path, query, get }) {
  const filter = filterOf(query, FILTERS);
  const page = await fetchPage(get, "/api/v1/events", filter);
  const select = can(REPLAY.operation) ? selection(page.items, (rows) => [applyToRows(REPLAY, rows)]) : null;
  return [
    heading("Events", {
      description: "Received events, newest first, with the state of their latest run.",
      actions: [applyToAll(REPLAY, filter)],
    }),
    filters(path, query, FILTERS),
    eventTable(page.items, emptyText("events", query, page, FIRST_EVENT_HINT), select?.column),
    pager(path, query, page.next),
    select?.bar,
  ];
}

/** Renders a table of event summaries. @param {Schema<"EventSummary">[]} rows */
export function eventTable(rows, empty, selectColumn) {
  /** @type {Columns<"EventSummary">} */
  const columns = [
    selectColumn,
    ["Received", (event) => time(event.received_at), "fit"],
    ["Type", (event) => idLink(event.id, event.type ?? "(no type)"), "clip primary"],
    ["State", state, "fit"],
    ["Route", (event) => clip(`${event.tenant}/${event.route}`), "clip"],
    ["Source", (event) => clip(event.source_key), "clip"],
    ["ID", (event) => idLink(event.id), "fit optional"],
  ];
  return table("Events", columns, rows, (event) => event.id, empty);
}

/** @param {Schema<"EventSummary">} event */
function state(event) {
  return [
    badge(event.state),
    aside(
      event.state !== "done" && event.failure_class && stateLabel(event.failure_class),
      event.replayed_at && "replayed",
      event.anomalies.length > 0 && "anomaly",
    ),
  ];
}
