// The page of a run: its status, why it waits, its progress and its outcome, what its flow streams and emits,
// and then one of its executions.
//
// A run gets a further *execution* when its flow continues afresh, or an operator replays it. It has the ID of its
// first execution, and `execution_id` is that of its latest. The API also finds a run by the ID of any of them.

import { reconnect } from "../actions/connections.js";
import { resolveStep } from "../actions/messages.js";
import { cancelRun } from "../actions/work.js";
import {
  badge,
  banner,
  codeBlock,
  copyable,
  heading,
  hint,
  idLink,
  link,
  notice,
  panel,
  propertyList,
  section,
  tenantLink,
  time,
} from "../components.js";
import { h } from "../dom.js";
import { elapsed, relative } from "../format.js";
import { can, rightsTo } from "../session.js";
import { ENDED_STATUSES } from "../states.js";
import { executionActions, executionSections, fetchExecution } from "./execution.js";
import { livePanels } from "./live.js";
import { progressEntries } from "./runs.js";
import { CALLBACK, describeWait } from "./waiting.js";

/** @param {View} view */
export async function run(view) {
  const { id, query, get } = view;
  const item = await get("/api/v1/runs/{id}", { id });
  const following = livePanels(view, item);
  // A link from a message or an event names the execution that it belongs to.
  const executionId = query.get("execution") ?? (id === item.id ? item.execution_id : id);
  const execution = can("show_execution") ? await fetchExecution(view, executionId) : null;
  const latest = execution?.id === item.execution_id ? execution : null;
  const may = await rightsTo(get, { run: item.execution_id });
  const canCancel = !ENDED_STATUSES.includes(item.status) && may("cancel_run");
  const outcome = [errorSection(item), resultSection(item), progressSection(item)].filter(Boolean);
  const [live, details] = await Promise.all([following, execution && executionSections(view, item, execution)]);
  return [
    heading(`Run ${item.flow}`, {
      state: badge(item.status),
      description: [summary(item), copyable(item.id)],
      actions: latest ? executionActions(latest, may) : [canCancel && cancelRun(item)],
    }),
    item.waiting && waitNotice(item, item.waiting, latest, may),
    // A cancelled flow may first compensate, which is to undo the effects of its earlier steps.
    item.status === "cancelling" &&
      notice("warn", "The run has been cancelled. It ends once its flow has compensated."),
    outcome.length > 0 && h("div", { class: "columns data", "data-key": "outcome" }, outcome),
    live(),
    details,
  ];
}

/** Renders where and when a run has executed. @param {Schema<"Run">} item */
function summary({ tenant, connection, pack, flow, created_at: createdAt, finished_at: finishedAt }) {
  const length = elapsed(createdAt, finishedAt);
  const timing = finishedAt ? `took ${length}, ${relative(finishedAt)}` : `started ${length} ago`;
  return h(
    "span",
    { class: "summary" },
    link(pack, "/runs", { pack, flow }),
    " · ",
    tenantLink(tenant),
    connection && [" · ", link(connection, "/runs", { tenant, connection })],
    ` · ${timing}`,
  );
}

/**
 * Renders why a run waits, until when, and what can be done about it.
 * @param {Schema<"Run">} item
 * @param {Schema<"Waiting">} waiting
 * @param {Schema<"ExecutionDetail"> | null} latest
 * @param {(operation: string) => boolean} may
 */
function waitNotice(item, waiting, latest, may) {
  const { tenant } = item;
  const { reason, target, until, held = [] } = waiting;
  const { text, event, tone } = describeWait(waiting);
  // The flow's request needs the tenant's own tokens or key for a provider. `target` then names the app, which is the
  // operator's registration there, and the button creates a link at which the customer can connect.
  const needsConnection = reason === "connection_rejected" || reason === "connection_missing";
  const key = reason === "signal" && latest?.waiting_for.find((wait) => wait.target === target)?.key;
  const content = [
    h("p", null, h("strong", null, text), key && target !== CALLBACK ? [" with the key ", h("code", null, key)] : null),
    reason === "connection_rejected" && h("p", null, "Ask the customer to reconnect, so that the run can go on."),
    reason === "connection_missing" && h("p", null, "Ask the customer to connect, so that the run can go on."),
    latest?.queued_behind && h("p", null, "The first in its queue is ", idLink(latest.queued_behind), "."),
    held.map((step) => heldLine(step, may("resolve_run") && resolveStep(item, step))),
    until && h("p", null, event[0].toUpperCase(), event.slice(1), ": ", time(until)),
  ];
  const label = reason === "connection_rejected" ? "Reconnect" : "Connect";
  const name = waiting.connection;
  return banner(tone, content, needsConnection && target && reconnect({ tenant, app: target, name }, label));
}

/**
 * Renders a request that may have been carried out, with the button that resolves it.
 * @param {Schema<"HeldStep">} held
 */
function heldLine(held, resolveButton) {
  const request = [held.method, held.destination, held.path].filter(Boolean).join(" ");
  return h("p", null, h("code", null, request), " may have been carried out. ", resolveButton);
}

/** @param {Schema<"Run">} item */
function errorSection({ error, status }) {
  if (!error) return null;
  const hasFailed = status === "failed";
  const message = error.message ? codeBlock("Error", error.message) : hint("Its message is hidden from this token.");
  return panel(
    hasFailed ? "Error" : "Error of the last attempt",
    [badge(error.class, hasFailed ? "bad" : "warn")],
    message,
  );
}

/** @param {Schema<"Run">} item */
function resultSection({ result }) {
  return result === null ? null : section("Result", codeBlock("Result", JSON.stringify(result, null, 2)));
}

/** @param {Schema<"Run">} item */
function progressSection({ progress }) {
  if (progress === null) return null;
  const entries = progressEntries(progress);
  const content = entries ? propertyList(entries) : codeBlock("Progress", JSON.stringify(progress, null, 2));
  return section("Progress", h("div", { class: "figures" }, content));
}
