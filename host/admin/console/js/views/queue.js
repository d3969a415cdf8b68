// Queue view: the items at the head of a pack's queue and their status.

import { badge, emptyState, heading, idLink, link, table, time } from "../components.js";
import { h } from "../dom.js";
import { count, generation } from "../format.js";

/** Number of items to show. Items further back would change before they are claimed. */
const ROWS = 50;

/** @param {View} view */
export async function queue({ id, get }) {
  const { items } = await get("/api/v1/packs");
  const packs = [...new Set(items.map((generation) => generation.pack))].sort();
  const description = "Lane heads by tenant and claim order. Runs blocked behind them are only counted.";
  if (packs.length === 0)
    return [
      heading("Queue", { description }),
      emptyState("No packs are installed. Run “forebay pack install FILE --activate”."),
    ];
  const pack = id || packs[0];
  const response = await get("/api/v1/packs/{pack}/queue", { pack, limit: ROWS });
  const tab = (name) =>
    h("a", { href: `#/queue/${encodeURIComponent(name)}`, "aria-current": name === pack ? "page" : null }, name);
  const blocked =
    response.blocked === 0
      ? "No runs are blocked."
      : `${count(response.blocked)} runs are blocked behind these items or behind failed runs.`;
  return [
    heading("Queue", { description }),
    h("nav", { class: "tabs", "aria-label": "Packs" }, packs.map(tab)),
    table("Queue", columns(pack), response.items, (item) => item.id, "Nothing is waiting to be claimed."),
    h(
      "p",
      { class: "description" },
      blocked,
      " ",
      response.blocked > 0 ? link("Failed runs", "/runs", { pack, status: "failed" }) : null,
    ),
    h("p", null, link("Runs that wait for a step", "/runs", { pack, status: "waiting" })),
  ];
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
