// The panel with the runs at the head of a pack's queue, on the operations page.
//
// Runs about the same object execute one after another, in an *ordering lane*. Only the first of each lane is listed.
// To *claim* a run is to take it from the queue in order to execute it.

import { withQuery } from "../api.js";
import { badge, emptyState, hint, idLink, link, panel, section, table, time } from "../components.js";
import { h } from "../dom.js";
import { count, generation } from "../format.js";

/** Number of items to show. Items further back would change before they are claimed. */
const ROWS = 20;

/** @param {View} view */
export async function queuePanel({ path, query, get }) {
  const { items } = await get("/api/v1/packs");
  const packs = [...new Set(items.map((generation) => generation.pack))].sort();
  if (packs.length === 0) return section("Queue", emptyState("No packs are installed."));
  const pack = query.get("pack") ?? packs[0];
  const response = await get("/api/v1/packs/{pack}/queue", { pack, limit: ROWS });
  const href = (name) => `#${withQuery(path, { ...Object.fromEntries(query), pack: name })}`;
  const tab = (name) => h("a", { href: href(name), "aria-current": name === pack ? "page" : null }, name);
  const blocked = [
    `${count(response.blocked)} runs are blocked behind these items or behind `,
    link("failed runs", "/runs", { pack, status: "failed" }),
    ".",
  ];
  return panel(
    "Queue",
    [link("Runs that wait for a step", "/runs", { pack, status: "waiting" })],
    hint("Lane heads by tenant and claim order. Runs blocked behind them are only counted."),
    h("nav", { class: "tabs", "aria-label": "Packs" }, packs.map(tab)),
    table("Queue", columns(pack), response.items, (item) => item.id, "Nothing is waiting to be claimed."),
    hint(response.blocked > 0 && blocked),
  );
}

/** @returns {Columns<"QueuedRun">} */
function columns(pack) {
  return [
    ["Since / until", (item) => time(item.at), "fit"],
    ["Run", (item) => idLink(item.id), "fit"],
    ["Status", (item) => badge(item.status), "fit"],
    ["Details", (item) => item.explanation, "wide"],
    ["Event", (item) => idLink(item.event_id), "fit"],
    ["Class", (item) => item.queue_class, "fit"],
    ["Generation", (item) => generation({ pack, generation: item.generation }), "fit"],
    ["Failures", (item) => item.failures, "number"],
  ];
}
