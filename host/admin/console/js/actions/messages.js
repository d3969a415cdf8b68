// Buttons that cancel, reschedule and redrive (send again) one message, or resolve one whose outcome is unknown.

import { post } from "../api.js";
import { badge } from "../components.js";
import { h } from "../dom.js";
import { absolute, relative } from "../format.js";
import { actionButton, checkApplied, stateMessage } from "./common.js";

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

/** Returns the button that records the outcome of an uncertain message. @param {Schema<"MessageDetail">} message */
export function resolveMessage(message) {
  return actionButton("Resolve…", "primary", {
    operation: "resolve_message",
    title: `Resolve message ${message.id}`,
    paragraphs: [
      `An attempt may have reached ${message.destination}. Check whether the receiver has seen idempotency key ${message.idempotency_key}, then select the outcome.`,
    ],
    fields: [
      {
        name: "as",
        label: "Outcome",
        value: "retry",
        options: [
          ["retry", "Not delivered: retry now"],
          ["published", "Delivered: mark as published"],
          ["failed", "Not delivered: mark as failed"],
        ],
      },
    ],
    command: (values) => `forebay message resolve ${message.id} --as ${values.as}`,
    run: async (values) =>
      stateMessage(
        "The message",
        (await post("/api/v1/messages/{id}/resolve", { id: message.id }, { as: values.as })).state,
      ),
  });
}
