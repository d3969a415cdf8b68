// The list of messages, the outgoing requests that the host queues and delivers. Other views reuse its table.

import { CANCEL, REDRIVE, RESOLVE, listActions } from "../actions/bulk.js";
import { aside, badge, clip, heading, idLink, table, time } from "../components.js";
import { relative } from "../format.js";
import { TENANT_FILTER, TIME_FILTERS, emptyText, fetchPage, filterOf, filters, pager } from "../lists.js";
import { MESSAGE_STATES } from "../states.js";

/** @type {Filters<"/api/v1/messages">} */
const FILTERS = [
  { name: "state", label: "State", options: MESSAGE_STATES },
  { name: "type", label: "Event type" },
  { name: "destination", label: "Destination" },
  TENANT_FILTER,
  { name: "kind", label: "Kind", options: ["request", "timer", "all"], placeholder: "message", more: true },
  { name: "event", label: "Event ID", more: true },
  { name: "key", label: "Key", more: true },
  { name: "key_kind", label: "Kind of key", options: ["idempotency", "ordering"], more: true },
  { name: "failure", label: "Failure", placeholder: "404, 5xx, no_response", more: true },
  ...TIME_FILTERS,
];

const DESCRIPTIONS = {
  message: "What flows and the API have sent, newest first. The requests of a flow are among the steps of its run.",
  request: "The requests of steps that had to wait or be retried, newest first.",
  timer: "The timers of steps, newest first.",
  all: "Messages, and the requests and timers of steps, newest first.",
};

/** @param {View} view */
export async function messages({ path, query, get }) {
  // The host also uses messages for the *steps* of flows: for their timers, and for requests that had to wait or be
  // retried. Those belong to their runs, and are listed only on demand.
  const kind = /** @type {Schema<"MessageKind"> | "all"} */ (query.get("kind") ?? "message");
  const filter = { ...filterOf(query, FILTERS), kind: kind === "all" ? undefined : kind };
  const page = await fetchPage(get, "/api/v1/messages", filter);
  const { buttons, select } = await listActions(get, [REDRIVE, RESOLVE, CANCEL], page.items, filter);
  const empty = emptyText("messages", query, page, "They come from flows and from POST /api/v1/messages.");
  return [
    heading("Messages", {
      description: DESCRIPTIONS[kind],
      actions: buttons,
    }),
    filters(path, query, FILTERS),
    messageTable(page.items, empty, select?.column),
    pager(path, query, page.next),
    select?.bar,
  ];
}

/**
 * Renders a table of message summaries.
 * @param {Schema<"MessageSummary">[]} rows
 * @param {string} [empty]
 * @param {Column<any>} [selectColumn]
 */
export function messageTable(rows, empty, selectColumn) {
  /** @param {Schema<"MessageSummary">} message */
  // The states in which a message can be cancelled are those in which it waits for its next attempt.
  const due = (message) => CANCEL.states.includes(message.state) && `due ${relative(message.eligible_at)}`;
  /** @type {Columns<"MessageSummary">} */
  const columns = [
    selectColumn,
    ["Created", (message) => time(message.created_at), "fit"],
    ["Type", (message) => idLink(message.id, message.type ?? "(no type)"), "clip primary"],
    ["State", (message) => [badge(message.state), aside(due(message))], "fit"],
    ["Destination", (message) => clip(endpointName(message)), "clip"],
    ["Attempts", (message) => message.attempt, "number optional"],
    ["ID", (message) => idLink(message.id), "fit optional"],
  ];
  return table("Messages", columns, rows, (message) => message.id, empty);
}

/**
 * Returns a message's tenant and destination, and the number of its connection unless that is the first.
 * @param {Schema<"MessageSummary">} message
 */
function endpointName({ tenant, destination, connection }) {
  return `${tenant}/${destination}${connection ? `@${connection}` : ""}`;
}
