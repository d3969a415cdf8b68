// Event detail view: the original request, its runs and its messages.

import { replayRun, runEvent, skipRun, verifyEvent } from "../actions/work.js";
import {
  badge,
  body,
  copyable,
  headers,
  heading,
  idLink,
  link,
  propertyList,
  section,
  table,
  time,
} from "../components.js";
import { h } from "../dom.js";
import { generation, shortId } from "../format.js";
import { messageTable } from "./messages.js";
import { stepSection } from "./steps.js";
import { failureNotice, sourceLink } from "./run.js";

/** Number of timers whose names are looked up. Older ones are listed with the messages. */
const TIMERS_MAX = 4;

/** @param {View} view */
export async function event({ id, get }) {
  const detail = await get("/api/v1/events/{id}", { id });
  const last = detail.runs.at(-1);
  const isFinished = last && ["done", "dead"].includes(last.state);
  const actions = detail.messages.filter(({ adapter }) => adapter === "timer").slice(-TIMERS_MAX);
  const timers = await Promise.all(actions.map((action) => get("/api/v1/messages/{id}", { id: action.id })));
  const messages = detail.messages.filter((message) => message.step === null && !actions.includes(message));
  return [
    heading(`Event ${detail.type ?? ""}`, {
      state: last ? badge(last.state) : badge("no run", "bad"),
      description: copyable(detail.id),
      actions: [
        last && !isFinished && last.state !== "waiting" ? runEvent(detail) : null,
        detail.runs.some((item) => item.state === "done") ? verifyEvent(detail) : null,
        isFinished && !last.replayed_at ? replayRun(last) : null,
        last?.state === "dead" ? skipRun(last) : null,
      ],
    }),
    last
      ? null
      : h(
          "p",
          { class: "notice tone-bad" },
          "This event has no run, so it will not be processed. Run “forebay migrate” to create one.",
        ),
    last?.failure && last.state !== "done" ? failureNotice(last) : null,
    section(
      "Details",
      propertyList([
        ["Received", time(detail.received_at)],
        ["Route", link(`${detail.tenant}/${detail.route}`, "/events", { tenant: detail.tenant, route: detail.route })],
        ["Pack", generation(detail)],
        ["Source", sourceLink(detail)],
        ["Dedup key", h("code", null, detail.dedup_key)],
        ["Duplicates", String(detail.duplicates)],
        ["Anomalies", detail.anomalies.join(", ") || null],
        ["Receipt", h("code", null, detail.receipt_id)],
        ["SHA-256", h("code", null, detail.payload_sha256)],
      ]),
    ),
    ...detail.runs.map((item) =>
      stepSection(detail.runs.length > 1 ? `Steps of ${shortId(item.id)}` : "Steps", item),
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
    section("Runs", runTable(detail.runs)),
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

function timerTable(timers) {
  /** @type {Columns<"MessageDetail">} */
  const columns = [
    ["Timer", (timer) => idLink(timer.id, timer.action.name), "wide primary"],
    ["State", (timer) => badge(timer.state), "fit"],
    ["Due", (timer) => time(timer.due_at), "fit"],
    ["ID", (timer) => idLink(timer.id), "fit optional"],
  ];
  return table("Timers", columns, timers, (timer) => timer.id);
}

function runTable(items) {
  /** @type {Columns<"Run">} */
  const columns = [
    ["Run", (item) => idLink(item.id), "fit"],
    ["State", (item) => badge(item.state), "fit"],
    ["Type", (item) => (item.replay_of ? "replay" : item.work_type.replaceAll("_", " ")), "fit"],
    ["Generation", generation, "fit"],
    ["Failures", (item) => item.failures, "number"],
    ["Failure or note", (item) => item.failure?.message ?? item.note, "wide"],
    ["Finished", (item) => time(item.finished_at), "fit"],
  ];
  return table("Runs", columns, items, (item) => item.id, "No runs.");
}
