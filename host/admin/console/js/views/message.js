// The page of a message, an outgoing request that the host queues and delivers: its status, history, headers and body.

import { cancelMessage, redriveMessage, rescheduleMessage, resolveMessage } from "../actions/messages.js";
import { pointToButtons } from "../advice.js";
import {
  badge,
  body,
  codeBlock,
  copyable,
  headers,
  heading,
  idLink,
  link,
  propertyList,
  section,
  time,
} from "../components.js";
import { h } from "../dom.js";
import { generation, plural } from "../format.js";
import { rightsTo } from "../session.js";
import { stateTone } from "../states.js";

/** @param {View} view */
export async function message({ id, get }) {
  const { diagnosis, ...detail } = await get("/api/v1/messages/{id}", { id, why: true });
  const isPending = ["scheduled", "retrying"].includes(detail.state);
  const { tenant, destination } = detail;
  // An attempt is uncertain if the receiver may or may not have processed it. An operator can *resolve* the message by
  // saying which, even while it waits for a retry. To *redrive* a failed message is to send it again.
  const isUnresolved = detail.uncertain_attempts > 0 && (isPending || detail.state === "uncertain");
  const may = await rightsTo(get, { message: id });
  const isMovable = isPending && detail.kind !== "timer";
  const buttons = {
    resolve: (isUnresolved || detail.state === "uncertain") && may("resolve_message") && resolveMessage(detail),
    reschedule: isMovable && may("reschedule_message") && rescheduleMessage(detail),
    cancel: isMovable && may("cancel_message") && cancelMessage(detail),
    redrive: detail.state === "failed" && may("redrive_messages") && redriveMessage(detail),
  };
  return [
    heading(`Message ${detail.type ?? ""}`, {
      state: badge(detail.state),
      description: copyable(detail.id),
      actions: Object.values(buttons),
    }),
    diagnosis && statusSection({ ...diagnosis, advice: diagnosis.advice && pointToButtons(diagnosis.advice, buttons) }),
    section("History", timeline(detail)),
    section(
      "Message",
      propertyList([
        ["Lane", diagnosis && link(diagnosis.lane, "/operations", { tenant, destination })],
        ["Shard", diagnosis && String(diagnosis.shard)],
        ["Adapter", detail.adapter],
        ["Event", idLink(detail.event_id)],
        ["Run", idLink(detail.run_id)],
        ["Idempotency key", h("code", null, detail.idempotency_key)],
        // This starts at 1 and counts reschedules and redrives. It is unrelated to the generation (version) of a pack.
        ["Generation", detail.generation],
        ["Attempts", detail.attempt],
        ["Uncertain attempts", detail.uncertain_attempts || null],
        ["Expires", time(detail.expire_at)],
        // An action is a timer that a pack has set for itself. When it is due, it is not sent, but *handed off* as a
        // run.
        ["Action", detail.action ? `${detail.action.name} of ${generation(detail.action)}` : null],
        ["Handed off as", idLink(detail.action?.run)],
      ]),
    ),
    section(
      "Headers",
      headers(detail.headers, "No custom headers. Signature headers are added when the message is sent."),
    ),
    section("Body", ...body(detail.body, detail.content_type)),
  ];
}

/** @param {Schema<"MessageDiagnosis">} diagnosis */
function statusSection({ reason, explanation, advice }) {
  return section(
    "Status",
    h("p", { class: "lead" }, reason ? [badge(reason), " "] : null, explanation),
    advice ? h("p", { class: "advice" }, advice) : null,
  );
}

/** Renders a message's history. @param {Schema<"MessageDetail">} detail */
function timeline(detail) {
  const isPending = ["scheduled", "retrying"].includes(detail.state);
  const next = (detail.attempts.at(-1)?.number ?? 0) + 1;
  const steps = [
    {
      at: detail.created_at,
      title: "Created",
      note:
        detail.generation > 1
          ? `Rescheduled or redriven ${plural(detail.generation - 1, "time", "times")} since.`
          : null,
    },
    { at: detail.due_at, title: "Due" },
    ...detail.attempts.map(attemptStep),
    detail.state === "publishing" ? { at: detail.admitted_at, title: `Attempt ${next}`, tone: "busy" } : null,
    isPending && next > 1 ? { at: detail.eligible_at, title: `Attempt ${next}, at the earliest`, tone: "info" } : null,
    detail.finished_at ? { at: detail.finished_at, title: badge(detail.state), tone: stateTone(detail.state) } : null,
  ].filter((entry) => entry !== null);
  /** @param {Options} entry */
  const step = ({ at, title, note, response, tone = "muted" }) =>
    h(
      "li",
      { class: `step tone-${tone}` },
      h("div", { class: "step-title" }, title),
      time(at),
      note ? h("p", null, note) : null,
      response ? codeBlock("Response", response) : null,
    );
  return h("ol", { class: "timeline" }, steps.map(step));
}

/** @param {Schema<"Attempt">} attempt */
function attemptStep({ number, started_at, duration_ms, status, error, response }) {
  const result = error ?? (status ? `HTTP ${status}` : "Handed off");
  return {
    at: started_at,
    title: `Attempt ${number}`,
    note: duration_ms === null ? result : `${result} (${duration_ms} ms)`,
    response,
    tone: error ? "warn" : "busy",
  };
}
