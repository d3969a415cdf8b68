// Event list view, and what it shares with the list of runs.

import { CANCEL_RUNS, REPLAY, applyToAll, applyToRows } from "../actions/bulk.js";
import { aside, badge, clip, heading, idLink, table, time } from "../components.js";
import {
  EVENT_KEY_KIND_FILTER,
  TENANT_FILTER,
  TIME_FILTERS,
  emptyText,
  fetchPage,
  filterOf,
  filters,
  pager,
  selection,
} from "../lists.js";
import { can } from "../session.js";
import { RUN_STATUSES } from "../states.js";

/** @type {Filters<"/api/v1/events">} */
const FILTERS = [
  { name: "type", label: "Event type" },
  { name: "key", label: "Key" },
  EVENT_KEY_KIND_FILTER,
  { name: "route", label: "Route" },
  TENANT_FILTER,
  { name: "tag", label: "Tag", more: true },
  { name: "pack", label: "Pack", more: true },
  { name: "status", label: "Status of the run", options: RUN_STATUSES, more: true },
  { name: "signal", label: "Signal", options: ["kept", "consumed", "expired"], more: true },
  ...TIME_FILTERS,
];

/** @param {View} view */
export function events(view) {
  return eventList(view, {
    title: "Events",
    description: "The webhooks, signals and other inputs that have arrived, newest first.",
    fields: FILTERS,
    isListed: () => true,
    firstHint: "Give your provider one of the URLs under “Routes”.",
    render: eventTable,
  });
}

/**
 * Renders a search of events, with the actions that apply to their runs.
 * @param {View} view
 * @param {{
 *   title: string,
 *   description: string,
 *   fields: Filters<"/api/v1/events">,
 *   isListed: (event: Schema<"EventSummary">) => boolean,
 *   firstHint: string,
 *   render: EventTable,
 * }} options
 */
export async function eventList({ path, query, get }, { title, description, fields, isListed, firstHint, render }) {
  const filter = filterOf(query, fields);
  const page = await fetchPage(get, "/api/v1/events", filter, isListed);
  const actions = [REPLAY, CANCEL_RUNS].filter(({ operation }) => can(operation));
  const select = actions.length
    ? selection(page.items, (rows) => actions.map((action) => applyToRows(action, rows)))
    : null;
  return [
    heading(title, { description, actions: actions.map((action) => applyToAll(action, filter)) }),
    filters(path, query, fields),
    render(page.items, emptyText(title.toLowerCase(), query, page, firstHint), select?.column),
    pager(path, query, page.next),
    select?.bar,
  ];
}

/** Renders a table of event summaries. @type {EventTable} */
export function eventTable(rows, empty, selectColumn) {
  /** @type {Columns<"EventSummary">} */
  const columns = [
    selectColumn,
    ["Received", (event) => time(event.received_at), "fit"],
    ["Type", (event) => idLink(event.id, event.type ?? event.signal?.name ?? event.route), "clip primary"],
    ["Status", status, "fit"],
    ["Route", (event) => clip(`${event.tenant}/${event.route}`), "clip"],
    ["Source", (event) => clip(event.source_key), "clip"],
    ["ID", (event) => idLink(event.id), "fit optional"],
  ];
  return table("Events", columns, rows, (event) => event.id, empty);
}

/** @param {Schema<"EventSummary">} event */
function status({ signal, status, replayed_at: replayedAt, anomalies }) {
  return [
    badge(signal?.state ?? status),
    aside(signal && "signal", replayedAt && "replayed", anomalies.length > 0 && "anomaly"),
  ];
}
