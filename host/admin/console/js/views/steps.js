// The steps of a run, and what it is waiting for.

import { get } from "../api.js";
import { badge, body, button, headers, idLink, panel, time } from "../components.js";
import { inspect } from "../dialog.js";
import { h } from "../dom.js";
import { stateTone } from "../states.js";

/**
 * Returns a panel with the steps of a run, or null if it has none.
 * @param {string} title
 * @param {Schema<"Run">} item
 */
export function stepSection(title, item) {
  if (item.steps.length === 0) return null;
  return panel(
    title,
    [],
    item.step_count > item.steps.length
      ? h(
          "p",
          { class: "notice tone-muted" },
          `${item.step_count - item.steps.length} of ${item.step_count} steps are not shown. List them with `,
          h("code", null, `forebay run show ${item.id} --from-step 0`),
        )
      : null,
    h(
      "ol",
      { class: "timeline" },
      item.steps.map((step) => renderStep(item, step)),
    ),
  );
}

/** @param {Schema<"Run">} item @param {Schema<"Step">} step */
function renderStep(item, step) {
  const [label, tone] = result(step);
  const request = `${step.method} ${step.path}`;
  const notes = [
    step.error?.message ?? step.waiting?.last_error,
    step.retries > 0 && `retries requested by the flow: ${step.retries}`,
    step.reused && "reused from the replayed run",
  ].filter(Boolean);
  return h(
    "li",
    { class: `step flow-step tone-${tone}` },
    h("div", { class: "step-title" }, h("code", null, request), " ", badge(label, tone)),
    h(
      "div",
      { class: "row-actions" },
      idLink(step.message_id),
      button("Inspect", "plain", () => inspect(request, () => exchange(item, step))),
    ),
    h(
      "p",
      null,
      `Step ${step.number} · ${step.destination} · `,
      step.waiting ? "next attempt due " : null,
      time(step.waiting?.eligible_at ?? step.finished_at),
    ),
    notes.length ? h("p", { class: "step-note" }, notes.join("; ")) : null,
  );
}

/** @param {Schema<"Step">} step */
function result({ status, error, waiting }) {
  if (status !== null) return [String(status), status < 400 ? "good" : "warn"];
  if (error) return [error.kind, "bad"];
  return waiting ? [waiting.state, stateTone(waiting.state)] : ["abandoned", "muted"];
}

/**
 * Fetches a step's request and response. Journals can be large, so they are not polled with the view.
 * @param {Schema<"Run">} item
 * @param {Schema<"Step">} step
 */
async function exchange(item, { number }) {
  const { journal } = await get("/api/v1/runs/{id}", { id: item.id, journal: true, from_step: number });
  const [step] = journal.steps;
  /** @param {string} title @param {Schema<"JournalStep"> | Schema<"StepResponse">} content */
  const part = (title, content, type) => [
    h("h3", null, title),
    content.headers.length ? headers(content.headers) : null,
    body(content.body, type),
  ];
  return [
    part(`Request to ${step.destination}`, step, step.content_type),
    step.response
      ? part(`Response ${step.response.status}`, step.response)
      : h("p", null, step.error?.message ?? "No response yet."),
  ];
}
