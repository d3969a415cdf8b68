// Event list view.

import { CANCEL_RUNS, REPLAY, applyToAll, applyToRows } from "../actions/bulk.js";
import { aside, badge, clip, heading, idLink, table, time } from "../components.js";
import { h } from "../dom.js";
import { count, plural, relative } from "../format.js";
import { TENANT_FILTER, TIME_FILTERS, emptyText, fetchPage, filterOf, filters, pager, selection } from "../lists.js";
import { can } from "../session.js";
import { ACTIVE_STATUSES, ENDED_STATUSES, WORK_STATES, stateLabel } from "../states.js";
import { waitLabel } from "./run.js";

/** @type {Filters<"/api/v1/events">} */
const FILTERS = [
  { name: "status", label: "Status", options: [...ACTIVE_STATUSES, ...ENDED_STATUSES] },
  { name: "type", label: "Event type" },
  { name: "key", label: "Source or dedup key" },
  TENANT_FILTER,
  { name: "pack", label: "Pack", more: true },
  { name: "route", label: "Route or flow", more: true },
  { name: "parent", label: "Parent run", placeholder: "run_…", more: true },
  { name: "signal", label: "Signal", options: ["kept", "consumed", "expired"], more: true },
  { name: "state", label: "Queue state", options: WORK_STATES, more: true },
  { name: "failure", label: "Failure", placeholder: "panic, rejected, …", more: true },
  ...TIME_FILTERS,
  { name: "active_since", label: "Active since (UTC)", type: "datetime-local", more: true },
];

export const FIRST_EVENT_HINT = "Give your provider one of the URLs under “Routes”.";

/** @param {View} view */
export async function events({ path, query, get }) {
  const filter = filterOf(query, FILTERS);
  const page = await fetchPage(get, "/api/v1/events", filter);
  const actions = [REPLAY, CANCEL_RUNS].filter(({ operation }) => can(operation));
  const runs = page.items.filter((event) => !event.signal);
  const actionsFor = (rows) =>
    actions.map((action) =>
      applyToRows(
        action,
        rows.filter((row) => runs.includes(row)),
      ),
    );
  const select = actions.length ? selection(page.items, actionsFor) : null;
  return [
    heading("Events", {
      description: "Received events, newest first, with the status of their latest run.",
      actions: actions.map((action) => applyToAll(action, filter)),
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
    ["Type", (event) => idLink(event.id, event.type ?? event.signal?.name ?? event.route), "clip primary"],
    ["Status", status, "fit"],
    rows.some((event) => event.progress) && ["Progress", progress, "clip progress-column"],
    ["Route", (event) => clip(`${event.tenant}/${event.route}`), "clip"],
    ["Source", (event) => clip(event.source_key), "clip"],
    ["ID", (event) => idLink(event.id), "fit optional"],
  ];
  return table("Events", columns, rows, (event) => event.id, empty);
}

/** @param {Schema<"EventSummary">} event */
function status(event) {
  return [
    event.signal ? [badge(event.signal.state), aside("signal")] : badge(event.status),
    aside(
      event.state !== "done" && event.failure_class && stateLabel(event.failure_class),
      event.replayed_at && "replayed",
      event.anomalies.length > 0 && "anomaly",
    ),
  ];
}

/** Renders how far a run has come, as a link to it. @param {Schema<"EventSummary">} event */
function progress({ progress, run_ids: [id] }) {
  if (!progress) return null;
  const { step_count: total, pending_step_count: pending, waiting_for: wait } = progress;
  const steps = `${pending === null ? "" : `${count(total - pending)} of `}${plural(total, "step", "steps")}`;
  const verb = wait && ({ request: "retry", sleep: "ends", wait: "times out" }[wait.kind] ?? null);
  const waiting = wait && waitLabel(wait) + (verb && wait.until ? `, ${verb} ${relative(wait.until)}` : "");
  return h("span", { title: waiting }, idLink(id, steps), aside(waiting));
}
