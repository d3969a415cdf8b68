// The list of events, such as webhooks and signals. Unlike the list of runs, it includes signals, which start no run,
// and can be searched by the provider's type and key.

import { aside, badge, clip, heading, idLink, table, time } from "../components.js";
import { TENANT_FILTER, TIME_FILTERS, emptyText, fetchPage, filterOf, filters, pager } from "../lists.js";

/** @type {Filters<"/api/v1/events">} */
const FILTERS = [
  { name: "type", label: "Event type" },
  { name: "key", label: "Key" },
  { name: "route", label: "Route" },
  TENANT_FILTER,
  { name: "signal", label: "Signal", options: ["kept", "consumed", "expired"] },
  { name: "key_kind", label: "Kind of key", options: ["source", "dedup", "idempotency"], more: true },
  { name: "receipt", label: "Receipt", placeholder: "rcp_…", more: true },
  { name: "pack", label: "Pack", more: true },
  ...TIME_FILTERS,
];

/** @param {View} view */
export async function events({ path, query, get }) {
  const page = await fetchPage(get, "/api/v1/events", filterOf(query, FILTERS));
  return [
    heading("Events", { description: "The webhooks, signals and other inputs as they have arrived, newest first." }),
    filters(path, query, FILTERS),
    eventTable(page.items, emptyText("events", query, page, "Give your provider the URL of a route.")),
    pager(path, query, page.next),
  ];
}

/** Renders a table of event summaries. @param {Schema<"EventSummary">[]} rows @param {string} empty */
export function eventTable(rows, empty) {
  /** @param {Schema<"EventSummary">} event */
  const type = ({ id, type, signal, route, anomalies }) => [
    idLink(id, type ?? signal?.name ?? route),
    aside(anomalies.length > 0 && "anomaly"),
  ];
  /** @param {Schema<"EventSummary">} event */
  const outcome = ({ signal, status, run_ids: ids }) =>
    signal ? [badge(signal.state), aside("signal")] : [status && badge(status), " ", idLink(ids[0])];
  /** @type {Columns<"EventSummary">} */
  const columns = [
    ["Received", (event) => time(event.received_at), "fit"],
    ["Type", type, "clip primary"],
    ["Route", (event) => `${event.tenant}/${event.route}`, "name"],
    ["Source", (event) => clip(event.source_key), "clip"],
    ["Run", outcome, "fit"],
  ];
  return table("Events", columns, rows, (event) => event.id, empty);
}
