// The steps of a work item, and what it is waiting for.

import { badge, idLink, section, table, time } from "../components.js";
import { h } from "../dom.js";

/** Returns a section that lists the steps of a work item, or null if it has none. */
export function stepSection(title, { steps }) {
  if (steps.length === 0) return null;
  const columns = [
    ["Step", (step) => step.number, "number"],
    ["Destination", (step) => step.destination, "fit"],
    ["Request", (step) => h("code", null, `${step.method} ${step.path}`), "wide"],
    ["Result", result, "fit"],
    ["Details", details, "wide"],
    ["Finished or due", (step) => time(step.waiting?.eligible_at ?? step.finished_at), "fit"],
    ["Message", (step) => idLink(step.message_id), "fit"],
  ];
  return section(
    title,
    table(title, columns, steps, (step) => step.message_id, "No steps."),
  );
}

function result({ status, error, waiting }) {
  if (status !== null) return badge(String(status), status < 400 ? "good" : "warn");
  return error ? badge(error.kind, "bad") : waiting && badge(waiting.state);
}

function details({ error, waiting, reused, retries }) {
  const notes = [
    error?.message ?? waiting?.last_error,
    retries > 0 && `retries requested by the flow: ${retries}`,
    reused && "reused from the replayed work item",
  ];
  return notes.filter(Boolean).join("; ") || null;
}
