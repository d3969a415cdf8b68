// Run list view. It searches events, each of which stands for its latest run.

import { aside, badge, idLink, table, time } from "../components.js";
import { h } from "../dom.js";
import { count, elapsed, plural, relative } from "../format.js";
import { EVENT_KEY_KIND_FILTER, TENANT_FILTER, TIME_FILTERS } from "../lists.js";
import { can, ownTenant } from "../session.js";
import { RUN_STATUSES, stateLabel } from "../states.js";
import { eventList } from "./events.js";
import { waitLabel } from "./run.js";

/** @type {Filters<"/api/v1/events">} */
const FILTERS = [
  { name: "status", label: "Status", options: RUN_STATUSES },
  { name: "pack", label: "Pack" },
  { name: "route", label: "Flow" },
  { name: "key", label: "Key" },
  EVENT_KEY_KIND_FILTER,
  { name: "tag", label: "Tag" },
  { ...TENANT_FILTER, more: true },
  { name: "type", label: "Event type", more: true },
  { name: "parent", label: "Parent run", placeholder: "run_…", more: true },
  { name: "failure", label: "Failure", placeholder: "exception, rejected, …", more: true },
  ...TIME_FILTERS,
  { name: "active_since", label: "Active since (UTC)", type: "datetime-local", more: true },
];

export const FIRST_RUN_HINT = "Send a webhook to a URL under “Routes”, or use “forebay run start”.";

/** A signal is an event that starts no run. @param {Schema<"EventSummary">} event */
export const hasRun = (event) => event.run_ids.length > 0;

/** @param {View} view */
export async function runs(view) {
  const { items } = can("list_packs") ? await view.get("/api/v1/packs") : { items: [] };
  const suggestions = [...new Set(items.map(({ pack }) => pack))].sort();
  return eventList(view, {
    title: "Runs",
    description: "The latest run of each event, newest first.",
    fields: FILTERS.map((field) => (field.name === "pack" ? { ...field, suggestions } : field)),
    isListed: hasRun,
    firstHint: FIRST_RUN_HINT,
    render: runTable,
  });
}

/** Renders the latest runs of events. @type {EventTable} */
export function runTable(rows, empty, selectColumn) {
  const hasTenants = !ownTenant() && new Set(rows.map((row) => row.tenant)).size > 1;
  /** @type {Columns<"EventSummary">} */
  const columns = [
    selectColumn,
    ["Started", (event) => time(event.started_at), "fit"],
    [hasTenants ? "Pack, tenant" : "Pack", (event) => lines(event.pack, hasTenants && event.tenant), "stacked names-column"],
    ["Flow", (event) => [idLink(event.run_ids[0], event.route), aside(event.type)], "clip stacked primary"],
    ["Status", status, "fit"],
    ["Duration", (event) => event.started_at && elapsed(event.started_at, event.finished_at), "number fit"],
    rows.some((event) => event.progress || lastError(event)) && ["Steps", progress, "clip stacked progress-column"],
    rows.some((event) => event.source_key || event.tags.length) && [
      "Source, tags",
      (event) => lines(event.source_key, event.tags.join(" ")),
      "clip stacked optional",
    ],
  ];
  return table("Runs", columns, rows, (event) => event.id, empty);
}

/** @param {Schema<"EventSummary">} event */
function status({ status, failure_class: failure, replayed_at: replayedAt }) {
  const hasFailed = status === "failed" || status === "retrying";
  return [badge(status), aside(hasFailed && failure && stateLabel(failure), replayedAt && "replay")];
}

/** Returns why a run has failed or is being retried. @param {Schema<"EventSummary">} event */
function lastError({ status, failure_message: failure, request_error: requestError }) {
  return requestError ?? (status === "failed" || status === "retrying" ? failure : null);
}

/** Renders up to two texts, one below the other. */
function lines(...texts) {
  const [first, second] = texts.filter(Boolean);
  return first ? h("span", { title: texts.filter(Boolean).join("\n") }, first, aside(second)) : null;
}

/** Renders how far a run has come, and what holds it up. @param {Schema<"EventSummary">} event */
function progress(event) {
  const { progress } = event;
  if (!progress) return lines(lastError(event));
  const { step_count: total, pending_step_count: pending, waiting_for: wait } = progress;
  const steps = `${pending === null ? "" : `${count(total - pending)} of `}${plural(total, "step", "steps")}`;
  const verb = wait && ({ request: "retry", sleep: "ends", wait: "times out" }[wait.kind] ?? null);
  const waiting = wait && waitLabel(wait) + (verb && wait.until ? `, ${verb} ${relative(wait.until)}` : "");
  return lines(steps, [lastError(event), waiting].filter(Boolean).join("; "));
}
