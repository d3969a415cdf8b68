// Event detail view: the original request, its work items and its messages.

import { replayWorkItem, runEvent, skipWorkItem, verifyEvent } from "../actions/work.js";
import {
  badge,
  body,
  fullId,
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
import { generation } from "../format.js";
import { messageTable } from "./messages.js";
import { stepSection } from "./steps.js";

export async function event({ id, get }) {
  const detail = await get(`/api/v1/events/${encodeURIComponent(id)}`);
  const last = detail.work_items.at(-1);
  const isFinished = last && ["done", "dead"].includes(last.state);
  return [
    heading("Event", {
      state: last ? badge(last.state) : badge("no work item", "bad"),
      description: fullId(detail.id),
      actions: [
        last && !isFinished ? runEvent(detail) : null,
        detail.work_items.some((item) => item.state === "done") ? verifyEvent(detail) : null,
        isFinished && !last.replayed_at ? replayWorkItem(last) : null,
        last?.state === "dead" ? skipWorkItem(last) : null,
      ],
    }),
    last
      ? null
      : h(
          "p",
          { class: "notice tone-bad" },
          "This event has no work item and will not run. Run “forebay migrate” to create one.",
        ),
    section(
      "Delivery",
      propertyList([
        ["Received", time(detail.received_at)],
        [
          "Route",
          link(`${detail.namespace}/${detail.route}`, "/events", { namespace: detail.namespace, route: detail.route }),
        ],
        ["Pack", generation(detail)],
        ["Type", detail.type],
        ["Delivery key", h("code", null, detail.delivery_key)],
        ["Duplicates", String(detail.duplicates)],
        ["Anomalies", detail.anomalies.join(", ") || null],
        ["Source key", detail.source_key === null ? null : h("code", null, detail.source_key)],
        ["Receipt", h("code", null, detail.receipt_id)],
        ["SHA-256", h("code", null, detail.payload_sha256)],
      ]),
    ),
    section("Work items", workItemTable(detail.work_items)),
    ...detail.work_items.map((item) => stepSection(`Steps of ${item.id}`, item)),
    section("Messages", messageTable(detail.messages, "No messages have been emitted.")),
    section("Headers", headers(detail.headers, "No headers were stored.")),
    section("Body", ...body(detail.body, detail.content_type)),
    ...detail.variants.map((variant, index) =>
      section(
        `Variant ${index + 1} (not processed)`,
        propertyList([
          ["First received", time(variant.received_at)],
          ["Type", variant.type],
          ["Deliveries", String(variant.count)],
        ]),
        ...body(variant.body, detail.content_type),
      ),
    ),
  ];
}

function workItemTable(items) {
  const columns = [
    ["Work item", (item) => idLink(item.id), "fit"],
    ["State", (item) => badge(item.state), "fit"],
    ["Type", (item) => (item.replay_of ? "replay" : item.work_type.replaceAll("_", " ")), "fit"],
    ["Generation", generation, "fit"],
    ["Attempt", (item) => item.attempt, "number"],
    ["Failures", (item) => item.failures, "number"],
    ["Failure or note", (item) => item.failure?.message ?? item.note, "wide"],
    ["Finished", (item) => time(item.finished_at), "fit"],
  ];
  return table("Work items", columns, items, (item) => item.id, "No work items.");
}
