// The list of runs, with one row for each, however many executions it has had.
//
// A *run* is one whole job. It gets another *execution* when its flow continues afresh, or an operator replays it.

import { CANCEL_RUNS, REPLAY, RESOLVE_RUNS, listActions } from "../actions/bulk.js";
import { aside, badge, heading, idLink, table, tenantLink, time } from "../components.js";
import { h } from "../dom.js";
import { elapsed } from "../format.js";
import { TENANT_FILTER, TIME_FILTERS, emptyText, fetchPage, filterOf, filters, pager } from "../lists.js";
import { can, ownTenant } from "../session.js";
import { RUN_STATUSES, stateLabel } from "../states.js";
import { waitLines } from "./waiting.js";

/** @type {Schema<"FailureClass">[]} */
const FAILURE_CLASSES = [
  "account_changed",
  "bad_output",
  "deadline",
  "exception",
  "flow_limit",
  "host",
  "host_crash",
  "invalid_input",
  "memory",
  "non_deterministic",
  "out_of_fuel",
  "panic",
  "read_failed",
  "read_rejected",
  "rejected",
  "repeated_write",
  "retry",
  "trap",
];

/** @type {Filters<"/api/v1/runs">} */
const FILTERS = [
  { name: "status", label: "Status", options: RUN_STATUSES },
  TENANT_FILTER,
  { name: "pack", label: "Pack" },
  { name: "flow", label: "Flow" },
  { name: "tag", label: "Tag" },
  // A run is stuck if a request of it is held, blocked or keeps failing, or if it has failed and blocks others.
  { name: "stuck", label: "Stuck", options: ["true"], more: true },
  { name: "connection", label: "Connection", placeholder: "gmail.2, with a tenant", more: true },
  { name: "source_key", label: "Source key", more: true },
  { name: "waiting_for", label: "Waits for key", more: true },
  { name: "parent", label: "Parent", placeholder: "run_…", more: true },
  { name: "failure", label: "Failure", options: FAILURE_CLASSES, more: true },
  ...TIME_FILTERS,
  { name: "active_since", label: "Active since (UTC)", type: "datetime-local", more: true },
];

export const FIRST_RUN_HINT = "Start one under “Flows”, or send a webhook to one of the routes there.";

/** @param {View} view */
export async function runs({ path, query, get }) {
  const filter = filterOf(query, FILTERS);
  const [page, packs] = await Promise.all([
    fetchPage(get, "/api/v1/runs", filter),
    can("list_packs") ? get("/api/v1/packs") : { items: [] },
  ]);
  const suggestions = [...new Set(packs.items.map(({ pack }) => pack))].sort();
  const fields = FILTERS.map((field) => (field.name === "pack" ? { ...field, suggestions } : field));
  const { buttons, select } = await listActions(get, [REPLAY, RESOLVE_RUNS, CANCEL_RUNS], page.items, filter);
  const empty = emptyText("runs", query, page, can("list_packs") ? FIRST_RUN_HINT : "");
  return [
    heading("Runs", {
      description: "What webhooks, schedules and the API have started, newest first.",
      actions: buttons,
    }),
    filters(path, query, fields),
    runTable(page.items, empty, { selectColumn: select?.column, tenant: filter.tenant }),
    pager(path, query, page.next),
    select?.bar,
  ];
}

/**
 * Renders a table of runs. Their tenants are named, unless all are known to be of `tenant`.
 * @param {Schema<"ListedRun">[]} rows
 * @param {string} empty
 * @param {{ selectColumn?: Column<any>, tenant?: string | null }} [options]
 */
export function runTable(rows, empty, { selectColumn, tenant = ownTenant() } = {}) {
  /** @type {Columns<"ListedRun">} */
  const columns = [
    selectColumn,
    ["Started", (run) => time(run.created_at), "fit"],
    ["Flow", (run) => [idLink(run.id, run.flow), aside(packAndConnection(run))], "name stacked primary"],
    !tenant && !ownTenant() && ["Tenant", (run) => tenantLink(run.tenant), "name tenant-column"],
    ["Status", (run) => [badge(run.status), aside(elapsed(run.created_at, run.finished_at))], "fit stacked"],
    rows.some(runDetails) && ["Details", runDetails, "clip stacked details-column"],
    rows.some((run) => run.source_key || run.tags.length) && [
      "Source, tags",
      (run) => lines(run.source_key, run.tags.join(" ")),
      "clip stacked optional source-column",
    ],
  ];
  return table("Runs", columns, rows, (run) => run.id, empty);
}

/** @param {Schema<"Run">} run */
function packAndConnection({ pack, connection }) {
  return connection ? `${pack} · ${connection}` : pack;
}

/** Renders why a run has failed, or why it waits and how far it has come. @param {Schema<"Run">} run */
export function runDetails({ error, waiting, progress }) {
  const [reason, until] = waiting ? waitLines(waiting) : [];
  if (error)
    return lines(error.message || stateLabel(error.class), until ?? (error.message && stateLabel(error.class)));
  return lines(reason, [until, progressText(progress)].filter(Boolean).join(" · "));
}

function progressText(progress) {
  if (progress === null) return null;
  const entries = progressEntries(progress);
  return entries ? entries.map(([name, value]) => `${name}: ${value}`).join(", ") : JSON.stringify(progress);
}

/** Returns the names and formatted values of a progress, or null unless it is an object. */
export function progressEntries(progress) {
  // A progress is any JSON value that the flow has reported about itself.
  if (Object.getPrototypeOf(progress) !== Object.prototype) return null;
  // A number may be a year or an ID, so it gets no separators.
  const format = (value) => (typeof value === "string" ? value : JSON.stringify(value));
  return Object.entries(progress).flatMap(([name, value]) => (value === null ? [] : [[name, format(value)]]));
}

/** Renders up to two texts, one below the other. */
function lines(...texts) {
  const [first, second] = texts.filter(Boolean);
  return first ? h("span", { title: texts.filter(Boolean).join("\n") }, first, aside(second)) : null;
}
