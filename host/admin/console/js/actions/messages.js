// Buttons that cancel, reschedule and redrive (send again) one message, or resolve a message or a held step whose
// outcome is unknown.

import { post } from "../api.js";
import { badge } from "../components.js";
import { h } from "../dom.js";
import { absolute, relative } from "../format.js";
import { actionButton, checkApplied, shellQuote, stateMessage } from "./common.js";

/** Returns the button that cancels a pending message. @param {Schema<"MessageDetail">} message */
export function cancelMessage(message) {
  return actionButton("Cancel…", "danger", {
    operation: "cancel_message",
    title: `Cancel message ${message.id}`,
    paragraphs: [
      `The message will not be sent to ${message.destination}. This cannot be undone, and fails if publishing has already started.`,
    ],
    command: `forebay message cancel ${message.id}`,
    label: "Cancel message",
    run: async () =>
      stateMessage("The message", (await post("/api/v1/messages/{id}/cancel", { id: message.id })).state),
  });
}

/** Returns the button that changes a message's due time. @param {Schema<"MessageDetail">} message */
export function rescheduleMessage(message) {
  return actionButton("Reschedule…", "primary", {
    operation: "reschedule_message",
    title: `Reschedule message ${message.id}`,
    paragraphs: [`Currently due ${absolute(message.due_at)} (${relative(message.due_at)}). Enter a new due time.`],
    fields: [
      {
        name: "delay",
        label: "Due in",
        value: "0s",
        pattern: DURATION.source,
        hint: "For example 90s, 10m, 2h or 3d. Use 0s to send as soon as possible.",
      },
      { name: "at", label: "Or due at", hint: "For example 2030-01-31T08:00:00Z. Overrides the delay." },
    ],
    command: ({ delay, at }) =>
      `forebay message reschedule ${message.id} ${at ? `--at ${at}` : `--in ${delay || "0s"}`}`,
    run: async ({ delay, at }) => {
      /** @type {RequestBody<"POST", "/api/v1/messages/{id}/reschedule">} */
      const request = at.trim() ? { due_at: at.trim() } : { delay_ms: parseDuration(delay || "0s") };
      const updated = await post("/api/v1/messages/{id}/reschedule", { id: message.id }, request);
      return h("p", null, `The message is now due ${absolute(updated.due_at)} and is `, badge(updated.state), ".");
    },
  });
}

const UNIT_MS = { ms: 1, s: 1_000, m: 60_000, h: 3_600_000, d: 86_400_000 };
const DURATION = /^(\d+)(ms|s|m|h|d)$/;

/** Converts a duration that matches `DURATION` into milliseconds. */
function parseDuration(text) {
  const [, digits, unit] = DURATION.exec(text) ?? [];
  return Number(digits) * UNIT_MS[unit ?? "ms"];
}

/** Returns the button that redrives a failed message. @param {Schema<"MessageDetail">} message */
export function redriveMessage(message) {
  return actionButton("Redrive…", "primary", {
    operation: "redrive_messages",
    title: `Redrive message ${message.id}`,
    paragraphs: [
      `Resends the message to ${message.destination} with its original idempotency key, so that the receiver can detect a duplicate.`,
    ],
    command: `forebay message redrive ${message.id}`,
    label: "Redrive",
    run: async () => {
      checkApplied(await post("/api/v1/messages/redrive", {}, { ids: [message.id] }));
      return stateMessage("The message", "scheduled");
    },
  });
}

/** The field that says what has become of an attempt. */
export const OUTCOME_FIELD = {
  name: "as",
  label: "Outcome",
  value: "retry",
  options: [
    ["retry", "Not delivered: retry now"],
    ["published", "Delivered: mark as published"],
    ["failed", "Not delivered: mark as failed"],
  ],
};

const isPublished = (values) => values.as === "published";

/** The fields with the response that the flow of a step receives. */
const RESPONSE_FIELDS = [
  {
    name: "status",
    label: "Response status",
    type: "number",
    when: isPublished,
    hint:
      "Without a status or a body, the step ends with the error “uncertain”, which fails the run unless its flow " +
      "catches it. You cannot supply the response later.",
  },
  { name: "content_type", label: "Response content type", value: "application/json", when: isPublished },
  { name: "body", label: "Response body", type: "lines", when: isPublished },
];

/** Returns the response in the values of `RESPONSE_FIELDS`, if they have one. */
function responseOf(values) {
  const { status, content_type: contentType, body } = values;
  if (!isPublished(values) || !(status || body)) return undefined;
  /** @type {Schema<"SuppliedResponse">} */
  const response = { status: Number(status || 200), body_text: body ?? "" };
  return contentType ? { ...response, headers: { "content-type": contentType } } : response;
}

/** Returns the command-line options for a decision. */
function decisionFlags(values) {
  const response = responseOf(values);
  if (!response) return `--as ${values.as}`;
  return `--as ${values.as} --response-status ${response.status} --body ${shellQuote(values.body ?? "")}`;
}

/** Returns the button that records the outcome of an uncertain message. @param {Schema<"MessageDetail">} message */
export function resolveMessage(message) {
  return actionButton("Resolve…", "primary", {
    operation: "resolve_message",
    title: `Resolve message ${message.id}`,
    paragraphs: [
      `An attempt may have reached ${message.destination}. Check whether the receiver has seen idempotency key ${message.idempotency_key}, then select the outcome.`,
    ],
    fields: message.kind === "request" ? [OUTCOME_FIELD, ...RESPONSE_FIELDS] : [OUTCOME_FIELD],
    command: (values) => `forebay message resolve ${message.id} ${decisionFlags(values)}`,
    run: async (values) => {
      const request = { as: values.as, response: responseOf(values) };
      return stateMessage("The message", (await post("/api/v1/messages/{id}/resolve", { id: message.id }, request)).state);
    },
  });
}

/**
 * Returns the button that records the outcome of a run's held step.
 * @param {Schema<"Run">} item
 * @param {Schema<"HeldStep">} held
 */
export function resolveStep({ id }, { step, attempt, destination }) {
  return actionButton(`Resolve step ${step}…`, "primary", {
    operation: "resolve_run",
    title: `Resolve step ${step} of run ${id}`,
    paragraphs: [`Check whether ${destination} has carried out the request, then select the outcome.`],
    fields: [OUTCOME_FIELD, ...RESPONSE_FIELDS],
    command: (values) => `forebay run resolve ${id} --step ${step} ${decisionFlags(values)}`,
    label: "Resolve",
    run: async (values) => {
      const request = { as: values.as, step, attempt, response: responseOf(values) };
      return stateMessage("The run", (await post("/api/v1/runs/{id}/resolve", { id }, request)).status);
    },
  });
}
