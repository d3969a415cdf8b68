// Results of the search box, for text that is not an ID.

import { emptyState, heading, link, panel } from "../components.js";
import { fetchPage } from "../lists.js";
import { eventTable } from "./events.js";
import { messageTable } from "./messages.js";
import { runTable } from "./runs.js";

const ROWS = 5;
/** @type {[string, "/events" | "/messages", keyof Params<"GET", "/api/v1/events">, Function][]} */
const SEARCHES = [
  ["Runs with this tag", "/events", "tag", runTable],
  ["Events of this type", "/events", "type", eventTable],
  ["Events with this key", "/events", "key", eventTable],
  ["Messages of this type", "/messages", "type", messageTable],
  ["Messages with this key", "/messages", "key", messageTable],
];

/** @param {View} view */
export async function search({ query, get }) {
  const text = query.get("q");
  const results = [];
  for (const [title, path, parameter, render] of text ? SEARCHES : []) {
    const filter = path === "/messages" ? { kind: /** @type {const} */ ("message") } : {};
    const { items, next } = await fetchPage(get, `/api/v1${path}`, { [parameter]: text, limit: ROWS, ...filter });
    const more = items.length
      ? link("View all", path, { [parameter]: text })
      : link("Search older", path, { [parameter]: text, after: next });
    if (items.length || next) results.push(panel(title, [more], render(items, "No recent matches.")));
  }
  return [
    heading("Search", { description: `Exact matches for “${text ?? ""}”.` }),
    results.length ? results : emptyState("No run, event or message has this tag, type or key."),
  ];
}
