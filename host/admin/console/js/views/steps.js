// The steps of a run as a waterfall. A long run is shown one page at a time, with similar steps folded into one row.

import { get, withQuery } from "../api.js";
import { badge, body, button, headers, hint, idLink, panel, propertyList, time } from "../components.js";
import { inspect } from "../dialog.js";
import { h } from "../dom.js";
import { bytes, count, duration, latency, now, plural } from "../format.js";
import { can } from "../session.js";
import { stateTone } from "../states.js";

/** Number of steps in a page of the API. */
const PAGE_STEPS = 100;
/** Up to this many steps are shown without folding any. */
const UNFOLDED_STEPS_MAX = 20;
/** The last steps show where a run is, so they are never folded. */
const LAST_STEPS = 3;
const FOLD_STEPS_MIN = 3;

/** Size of a bar's coordinate system. */
const WIDTH = 1_000;
const HEIGHT = 20;
const BAR_WIDTH_MIN = 6;
/** A period in which no step starts or ends is shortened if it lasts this many typical requests, and at least a second. */
const LONG_GAP_REQUESTS = 20;
const LONG_GAP_MS_MIN = 1_000;
const FULL_LONG_GAPS_MAX = 8;

/**
 * Returns a panel with the steps of a run, or null if it has none. `query` is that of the run's view.
 * @param {string} title
 * @param {Schema<"Run">} item
 */
export function stepSection(title, item, query = new URLSearchParams()) {
  if (item.step_count === 0) return null;
  const scale = timeScale(item.steps);
  const rows = fold(item.steps).map((steps) =>
    steps.length === 1 ? stepRow(item, steps[0], scale) : foldedRow(item, steps, scale),
  );
  const finished = item.step_count - item.pending_step_count;
  return panel(
    title,
    [h("span", { class: "hint" }, `${count(finished)} of ${count(item.step_count)} finished`)],
    stepPager(item, query),
    h("div", { class: "waterfall" }, rows),
    scale.gaps.length > 0 ? hint("Shaded periods are shortened.") : null,
  );
}

/** @param {Schema<"Run">} item @param {URLSearchParams} query */
function stepPager({ id, step_count: total, steps }, query) {
  if (steps.length === total) return null;
  const lastPage = Math.max(total - PAGE_STEPS, 0);
  const first = query.has("from_step") ? Number(query.get("from_step")) : lastPage;
  const href = (start) => `#${withQuery(`/runs/${id}`, { ...Object.fromEntries(query), from_step: start })}`;
  const page = (text, start) => h("a", { href: href(start), class: "button" }, text);
  const goTo = (event) => {
    event.preventDefault();
    location.hash = href(event.currentTarget.elements.step.value);
  };
  const range = `Steps ${count(first)} to ${count(Math.min(first + PAGE_STEPS, total) - 1)}`;
  return h(
    "nav",
    { class: "pager step-pager", "aria-label": "Pages of steps" },
    h(
      "span",
      null,
      steps.length ? range : "No such step",
      steps[0]?.number < first ? ", and earlier unfinished ones" : "",
    ),
    first > 0 ? [page("First", 0), page("Earlier", Math.max(Math.min(first, total) - PAGE_STEPS, 0))] : null,
    first < lastPage ? page("Later", first + PAGE_STEPS) : null,
    query.has("from_step") ? page("Latest", null) : null,
    h(
      "form",
      { onsubmit: goTo },
      h("input", {
        ...{ name: "step", type: "number", min: 0, max: total - 1, required: true },
        ...{ placeholder: "Go to step", "aria-label": "Go to step" },
      }),
    ),
  );
}

/** Splits steps into rows. Consecutive steps share one if nothing tells them apart. @param {Schema<"Step">[]} steps */
function fold(steps) {
  if (steps.length <= UNFOLDED_STEPS_MAX) return steps.map((step) => [step]);
  /** @type {Schema<"Step">[][]} */
  const groups = [];
  for (const step of steps.slice(0, -LAST_STEPS)) {
    const previous = groups.at(-1)?.at(-1);
    if (previous?.number === step.number - 1 && likeness(previous) === likeness(step)) groups.at(-1)?.push(step);
    else groups.push([step]);
  }
  const rows = groups.flatMap((group) => (group.length < FOLD_STEPS_MIN ? group.map((step) => [step]) : [group]));
  return [...rows, ...steps.slice(-LAST_STEPS).map((step) => [step])];
}

/** @param {Schema<"Step">} step */
const wasRetried = ({ attempts }) => attempts !== null && attempts > 1;

/** @param {Schema<"Step">} step */
function likeness(step) {
  const [label, tone] = outcome(step);
  if (wasRetried(step)) return `${label} after retries`;
  return tone === "good" || label === "withdrawn" ? "uneventful" : `${label} ${step.kind}`;
}

/** Returns when a step started and when it ended, which is now if it has not. @param {Schema<"Step">} step */
function span({ started_at: startedAt, finished_at: finishedAt }) {
  const start = Date.parse(startedAt);
  return [start, Math.max(start, finishedAt ? Date.parse(finishedAt) : now())];
}

/**
 * Maps times to positions. The scale is linear, except that long gaps are shortened, since a sleep of a day would
 * otherwise reduce every request to a line.
 * @param {Schema<"Step">[]} steps
 */
function timeScale(steps) {
  const ascending = (a, b) => a - b;
  const times = [...new Set(steps.flatMap(span))].sort(ascending);
  const requests = steps.filter((step) => step.kind === "request" && step.finished_at && !wasRetried(step));
  const durations = requests.map((step) => span(step)[1] - span(step)[0]).sort(ascending);
  const typical = durations[Math.floor(durations.length / 2)] ?? 0;
  const isLong = (gap) => gap > Math.max(LONG_GAP_REQUESTS * typical, LONG_GAP_MS_MIN);
  const gaps = times.slice(1).map((end, index) => end - times[index]);
  const short = gaps.filter((gap) => !isLong(gap));
  // A long gap stays at least as wide as any other, unless there are so many that they would take all the room.
  // The lower bound keeps the milliseconds between two steps from filling the chart.
  const full = Math.max(LONG_GAP_MS_MIN / 4, ...short, short.reduce((sum, gap) => sum + gap, 0) / 4);
  const shortened = full * Math.min(1, FULL_LONG_GAPS_MAX / (gaps.length - short.length));
  const isShortened = (gap) => isLong(gap) && shortened > 0 && gap > shortened;
  const offsets = [0];
  for (const gap of gaps) offsets.push(offsets[offsets.length - 1] + (isShortened(gap) ? shortened : gap));
  const x = (at) => {
    const index = Math.max(
      times.findLastIndex((time) => time <= at),
      0,
    );
    const share = index < gaps.length ? Math.max(at - times[index], 0) / gaps[index] : 0;
    const offset = offsets[index] + share * ((offsets[index + 1] ?? 0) - offsets[index]);
    return ((WIDTH - BAR_WIDTH_MIN) * offset) / (offsets.at(-1) || 1);
  };
  return { x, gaps: gaps.flatMap((gap, index) => (isShortened(gap) ? [[times[index], times[index + 1]]] : [])) };
}

/** @param {Schema<"Step">[]} steps @param {ReturnType<typeof timeScale>} scale */
function bars(steps, { x, gaps }) {
  const box = ([start, end], inset) => {
    const width = Math.max(x(end) - x(start), BAR_WIDTH_MIN);
    return `M${x(start).toFixed(1)} ${inset}h${width.toFixed(1)}V${HEIGHT - inset}h-${width.toFixed(1)}z`;
  };
  const path = (kind, spans, inset) => h("path", { class: kind, d: spans.map((part) => box(part, inset)).join("") });
  /** @param {Schema<"Attempt">} attempt */
  const attemptSpan = ({ started_at: at, duration_ms: length }) => [Date.parse(at), Date.parse(at) + (length ?? 0)];
  const requests = steps.filter((step) => step.kind === "request");
  const others = steps.filter((step) => step.kind !== "request");
  return h(
    "svg",
    { class: "bars", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
    path("gap", gaps, 0),
    path("bar", others.map(span), 8),
    path("bar", requests.map(span), 5),
    path("bar tone-bad", requests.flatMap((step) => step.failed_attempts).map(attemptSpan), 3),
  );
}

function row(key, tone, cells, note, content) {
  const [number, title, graph, length, badges] = cells;
  return h(
    "details",
    { class: `tone-${tone}`, "data-key": key },
    h(
      "summary",
      null,
      h("span", { class: "step-number" }, number),
      h("span", { class: "step-name", title: h("span", null, title).textContent }, title),
      graph,
      h("span", { class: "step-duration" }, length < 60_000 ? latency(length) : duration(length)),
      h("span", { class: "step-outcome" }, badges),
      note ? h("span", { class: "step-note" }, note) : null,
    ),
    content,
  );
}

/** @param {Schema<"Run">} item @param {Schema<"Step">[]} steps */
function foldedRow(item, steps, scale) {
  const isUneventful = likeness(steps[0]) === "uneventful";
  const [label, tone] = isUneventful ? ["completed", "good"] : outcome(steps[0]);
  const kinds = Map.groupBy(steps, (step) => `${step.method ?? step.kind} ${step.target}`.trim());
  const summary = [...kinds].map(([kind, { length }]) => (kinds.size > 1 ? `${kind} × ${length}` : kind)).join(", ");
  const title = [h("strong", null, `${steps.length} steps`), " ", h("span", { class: "none" }, summary)];
  const times = steps.flatMap(span);
  const badges = [wasRetried(steps[0]) ? badge("retried", "warn") : null, badge(label, tone)];
  const cells = [`${steps[0].number}…`, title, bars(steps, scale), Math.max(...times) - Math.min(...times), badges];
  const rows = steps.map((step) => stepRow(item, step, scale));
  return row(`steps ${steps[0].number}`, tone, cells, null, h("div", { class: "folded" }, rows));
}

/** @param {Schema<"Run">} item @param {Schema<"Step">} step */
function stepRow(item, step, scale) {
  const [label, tone] = outcome(step);
  const [start, end] = span(step);
  const title =
    step.kind === "request"
      ? [h("code", null, stepTitle(step)), " ", h("span", { class: "none" }, step.target)]
      : [stepTitle(step), " ", h("code", { class: "none" }, step.target === CALLBACK ? null : step.path)];
  const badges = [wasRetried(step) ? badge(`${step.attempts} attempts`, "warn") : null, badge(label, tone)];
  const note = step.error?.message ?? step.waiting?.last_error;
  const cells = [step.number, title, bars([step], scale), end - start, badges];
  return row(`step ${step.number}`, tone, cells, note, stepDetails(item, step));
}

/** The name of the signals that callback URLs send. */
export const CALLBACK = "callback";

/** @param {Schema<"Step">} step */
function stepTitle({ kind, method, path, target }) {
  return {
    request: `${method} ${path === null ? "…" : path || "/"}`,
    sleep: "Sleep",
    wait: target === CALLBACK ? "Wait for the callback" : `Wait for ${target}`,
    callback: "Create a callback URL",
    start: `Start ${target}`,
    call: `Call ${target}`,
    signal: `Send ${target}`,
    respond: "Respond",
    records: { get: "Get records", list: "List records", write: "Write records" }[target],
    timer: "Timer",
    continue: `Continue as ${target}`,
  }[kind];
}

/** Returns the label and the tone of a step. @param {Schema<"Step">} step */
function outcome({ kind, state, status, error, refused, waiting }) {
  if (refused) return ["refused", "warn"];
  if (kind === "request" && state === "withdrawn") return ["aborted", "muted"];
  if (kind === "records" && status !== null) return ["conflict", "warn"];
  if (state === "failed") return [error?.kind ?? state, "bad"];
  if (state === "completed" && status !== null) return [String(status), status < 400 ? "good" : "warn"];
  const completed = { wait: "received", start: "started", signal: "sent", timer: "fired" }[kind] ?? "completed";
  if (state === "completed") return [completed, "good"];
  if (state !== "pending") return [state, "muted"];
  if (kind !== "request" || !waiting) return [kind === "sleep" ? "sleeping" : "waiting", "info"];
  const label = { scheduled: "queued", publishing: "in flight", retrying: "retrying" }[waiting.state];
  return [label ?? waiting.state, stateTone(waiting.state)];
}

/** @param {Schema<"Run">} item @param {Schema<"Step">} step */
function stepDetails(item, step) {
  const { kind, waiting, child } = step;
  const due = { request: "Next attempt", sleep: "Wakes up" }[kind] ?? "Times out";
  const hasContent = kind !== "sleep" && kind !== "timer" && (kind !== "wait" || step.state === "completed");
  const failures =
    (step.attempts ?? 0) - step.retries - (step.state === "completed" || waiting?.state === "publishing" ? 1 : 0);
  const unlisted = failures - step.failed_attempts.length;
  return h(
    "div",
    { class: "step-details" },
    propertyList([
      ["Started", time(step.started_at)],
      ["Finished", time(step.finished_at)],
      [due, waiting?.state === "publishing" ? null : time(waiting?.eligible_at)],
      ["Received", step.response_bytes > 0 ? bytes(step.response_bytes) : null],
      ["Redirected to", step.redirected_to && h("code", null, step.redirected_to)],
      ["Stored body", step.blob && [h("code", null, step.blob.id), ` (${bytes(step.blob.size)})`]],
      ["Idempotency key", step.idempotency_key && h("code", null, step.idempotency_key)],
      ["Message", idLink(step.message_id)],
      ["Signal", idLink(step.signal_id)],
      [kind === "continue" ? "Successor" : "Child", child && [idLink(child.id), " ", badge(child.status)]],
      ["Retries requested by the flow", step.retries || null],
      ["Reused", step.reused ? "from the replayed run" : null],
    ]),
    step.failed_attempts.length > 0 ? h("ul", { class: "attempts" }, step.failed_attempts.map(attemptItem)) : null,
    unlisted > 0 ? hint(`The message lists ${plural(unlisted, "further attempt", "further attempts")}.`) : null,
    hasContent
      ? h(
          "p",
          null,
          button("Inspect", "small", () => inspect(stepTitle(step), () => exchange(item, step))),
        )
      : null,
  );
}

/** @param {Schema<"Attempt">} attempt */
function attemptItem({ number, started_at: startedAt, duration_ms: length, error, response }) {
  return h(
    "li",
    null,
    h("strong", null, `Attempt ${number}`),
    time(startedAt),
    h("span", null, error, length === null ? "" : ` (${latency(length)})`),
    response ? h("code", { class: "none" }, response) : null,
  );
}

/**
 * Fetches what a step has sent and received. Journals can be large, so they are not polled with the view.
 * @param {Schema<"Run">} item
 * @param {Schema<"Step">} step
 */
async function exchange(item, { number }) {
  if (!can("show_run.journal")) return hint("Payloads are hidden from this token.");
  const { journal } = await get("/api/v1/runs/{id}", { id: item.id, journal: true, from_step: number });
  const step = journal?.steps[0];
  if (!step) return h("p", null, "The step is no longer retained.");
  /** @param {string} title @param {Schema<"JournalStep"> | Schema<"StepResponse">} content */
  const part = (title, content, type = "") => [
    h("h3", null, title),
    content.headers.length ? headers(content.headers) : null,
    body(content.body, type),
  ];
  const [sent, received] = {
    request: [step.target ? `Request to ${step.target}` : "Request", `Response ${step.response?.status}`],
    wait: [null, "Signal"],
    callback: [null, "URL"],
    start: ["Input", null],
    call: ["Input", "Result"],
    signal: ["Signal", null],
    respond: ["Response", null],
    records: ["Call", "Result"],
    continue: ["Input", null],
  }[step.kind];
  return [
    sent && part(sent, step, step.content_type),
    step.response ? received && part(received, step.response) : h("p", null, step.error?.message ?? "No outcome yet."),
  ];
}
