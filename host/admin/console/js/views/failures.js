// The overview's table of the flows that have failed runs.

import { badge, idLink, link, panel, table, time } from "../components.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { stateLabel } from "../states.js";

/** Number of failed runs that are fetched, to be grouped by flow. */
export const FAILURES_MAX = 500;
/** Number of flows that are listed. */
const FLOWS_MAX = 8;

/** @typedef {{ latest: Schema<"ListedRun">, total: number, causes: Set<string> }} FailingFlow */

/** Renders the failed runs that have not been replayed, by flow. @param {Reply<"GET", "/api/v1/runs">} page */
export function failurePanel({ items, next }) {
  if (items.length === 0) return null;
  const flows = byFlow(items);
  /** @param {FailingFlow} flow */
  const filter = ({ latest: { pack, flow } }) => ({ status: "failed", pack, flow });
  /** @type {Column<FailingFlow>[]} */
  const columns = [
    ["Pack", ({ latest }) => latest.pack, "clip"],
    ["Flow", (flow) => link(flow.latest.flow, "/runs", filter(flow)), "clip primary"],
    ["Failed", ({ total }) => badge(count(total), "bad"), "fit"],
    ["Causes", ({ causes }) => [...causes].map(stateLabel).join(", "), "clip"],
    ["Latest", ({ latest }) => time(latest.finished_at), "fit"],
    ["Run", ({ latest }) => idLink(latest.id), "fit optional"],
  ];
  const notes = [
    flows.length > FLOWS_MAX && `${count(flows.length - FLOWS_MAX)} more flows have failed runs.`,
    next && `Only the latest ${count(items.length)} failed runs are counted.`,
  ].filter(Boolean);
  return panel(
    "Failures by flow",
    [link("View all", "/runs", { status: "failed" })],
    table("Failures by flow", columns, flows.slice(0, FLOWS_MAX), ({ latest }) => `${latest.pack} ${latest.flow}`),
    notes.length ? h("p", { class: "hint" }, notes.join(" ")) : null,
  );
}

/** Groups runs that are sorted newest first. The most failures come first. @param {Schema<"ListedRun">[]} runs */
function byFlow(runs) {
  const groups = Map.groupBy(runs, ({ pack, flow }) => `${pack} ${flow}`).values();
  const flows = [...groups].map((group) => ({
    latest: group[0],
    total: group.length,
    causes: new Set(group.flatMap((run) => run.error?.class ?? [])),
  }));
  return flows.sort((a, b) => b.total - a.total);
}
