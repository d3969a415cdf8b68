// Event detail view: the original request, the executions that it has caused, and their messages.
//
// An *event* is the stored record of a webhook or another input. A *signal* is an event that starts no run, but ends a
// wait of one. A *variant* is a later request with the same deduplication key and another body.

import { runEvent, verifyEvent } from "../actions/work.js";
import { orElse } from "../api.js";
import {
  badge,
  body,
  copyable,
  executionLink,
  headers,
  heading,
  idLink,
  link,
  notice,
  propertyList,
  section,
  table,
  time,
} from "../components.js";
import { h } from "../dom.js";
import { generation } from "../format.js";
import { rightsTo } from "../session.js";
import { executionActions, sourceLink } from "./execution.js";
import { messageTable } from "./messages.js";

/** Number of timers whose names are looked up. Older ones are listed with the messages. */
const TIMERS_MAX = 4;

/** @param {View} view */
export async function event({ id, get }) {
  const detail = await get("/api/v1/events/{id}", { id });
  // The run of a signal is only a placeholder.
  const runs = detail.signal ? [] : detail.runs;
  // The event's other executions belong to the runs of its timers.
  const own = runs.findLast((item) => item.work_type === "connector_event");
  const run = own ? await get("/api/v1/runs/{id}", { id: own.id }).catch(orElse(404, null)) : null;
  // If the run has continued, its latest execution has another event.
  const latestId = own?.continued && run?.execution_id;
  const last = latestId ? await get("/api/v1/executions/{id}", { id: latestId }).catch(orElse(404, null)) : own;
  const status = detail.signal?.state ?? run?.status ?? own?.status;
  // The host stores timers and the steps of flows as messages too. Those with a `step` are shown with their run. The
  // other timers (*actions*) are those that the pack has set for itself, and each starts a run when it is due.
  const actions = detail.messages
    .filter(({ adapter, step }) => adapter === "timer" && step === null)
    .slice(-TIMERS_MAX);
  const timers = await Promise.all(actions.map((action) => get("/api/v1/messages/{id}", { id: action.id })));
  const messages = detail.messages.filter((message) => message.step === null && !actions.includes(message));
  return [
    heading(detail.signal ? `Signal ${detail.signal.name}` : `Event ${detail.type ?? ""}`, {
      state: status ? badge(status) : badge("no run", "bad"),
      description: copyable(detail.id),
      actions: [
        ["queued", "retrying", "running"].includes(runs.at(-1)?.status ?? "") ? runEvent(detail) : null,
        runs.some((item) => ["succeeded", "ignored"].includes(item.status)) ? verifyEvent(detail) : null,
        ...(last ? executionActions(last, await rightsTo(get, { run: last.id })) : []),
      ],
    }),
    detail.runs.length > 0
      ? null
      : h(
          "p",
          { class: "notice tone-bad" },
          "This event has no run, so it will not be processed. Run “forebay migrate” to create one.",
        ),
    detail.signal ? signalNotice(detail.signal) : null,
    detail.signal ? null : section("Executions", executionTable(runs)),
    section(
      "Details",
      propertyList([
        ["Received", time(detail.received_at)],
        // `chain_id` is the ID of the run. It is null in the first execution, whose own ID is that of the run.
        ["Run", own && idLink(own.chain_id ?? own.id)],
        ["Parent", idLink(runs[0]?.parent_id)],
        ["Route", link(`${detail.tenant}/${detail.route}`, "/events", { tenant: detail.tenant, route: detail.route })],
        ["Pack", generation(detail)],
        detail.signal ? ["Key", detail.source_key] : ["Source", sourceLink(detail, run?.connection)],
        ["Dedup key", h("code", null, detail.dedup_key)],
        ["Duplicates", String(detail.duplicates)],
        ["Anomalies", detail.anomalies.join(", ") || null],
        ["Receipt", h("code", null, detail.receipt_id)],
        ["SHA-256", h("code", null, detail.payload_sha256)],
      ]),
    ),
    timers.length ? section("Timers", timerTable(timers)) : null,
    messages.length ? section("Messages", messageTable(messages)) : null,
    detail.message_count > detail.messages.length
      ? h(
          "p",
          { class: "notice tone-muted" },
          `${detail.message_count - detail.messages.length} of ${detail.message_count} messages are not shown. `,
          "List them with ",
          h("code", null, `forebay message show --event ${detail.id}`),
        )
      : null,
    h(
      "div",
      { class: "columns" },
      section("Body", ...body(detail.body, detail.content_type)),
      section("Headers", headers(detail.headers, "No headers were stored.")),
    ),
    ...detail.variants.map((variant, index) =>
      section(
        `Variant ${index + 1} (not processed)`,
        propertyList([
          ["First received", time(variant.received_at)],
          ["Type", variant.type],
          ["Requests", String(variant.count)],
        ]),
        ...body(variant.body, detail.content_type),
      ),
    ),
  ];
}

/** @param {Schema<"Signal">} signal */
function signalNotice({ state, consumed_by: consumer, expire_at: expiry }) {
  if (state === "consumed") return notice("good", "This signal was consumed by ", idLink(consumer), ".");
  return state === "kept"
    ? notice("info", "No run has waited for this signal yet. It is kept until ", time(expiry))
    : notice("warn", "No run waited for this signal before it expired at ", time(expiry));
}

function timerTable(timers) {
  /** @type {Columns<"MessageDetail">} */
  const columns = [
    ["Timer", (timer) => idLink(timer.id, timer.action?.name), "wide primary"],
    ["State", (timer) => badge(timer.state), "fit"],
    ["Due", (timer) => time(timer.due_at), "fit"],
    ["ID", (timer) => idLink(timer.id), "fit optional"],
  ];
  return table("Timers", columns, timers, (timer) => timer.id);
}

function executionTable(items) {
  /** @type {Columns<"Execution">} */
  const columns = [
    ["Execution", (item) => executionLink(item), "fit id"],
    ["Status", (item) => badge(item.continued ? "continued" : item.status), "fit"],
    ["Type", (item) => (item.replay_of ? "replay" : item.work_type.replaceAll("_", " ")), "fit"],
    ["Generation", generation, "name"],
    ["Failures", (item) => item.failures, "number"],
    ["Failure or note", (item) => item.failure?.message ?? item.note, "wide"],
    ["Finished", (item) => time(item.finished_at), "fit"],
  ];
  return table("Executions", columns, items, (item) => item.id, "No executions.");
}
