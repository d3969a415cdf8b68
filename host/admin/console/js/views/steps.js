// The steps of a run as a waterfall. A long run is shown one page at a time, with similar steps folded into one row.
//
// A *step* is an operation that the host has carried out for the flow, such as a request or a sleep. Each row has a bar
// on a common time axis, and `timeScale` shortens the long periods in which nothing happens.
//
// The types `Schema`, `View` and `Get` are declared in tests/tidy/console/types.d.ts.

import { get, withQuery } from "../api.js";
import { badge, body, button, codeBlock, headers, hint, idLink, panel, propertyList, time } from "../components.js";
import { inspect } from "../dialog.js";
import { h } from "../dom.js";
import { absolute, bytes, count, duration, latency, now, plural } from "../format.js";
import { can } from "../session.js";
import { stateTone } from "../states.js";
import { CALLBACK } from "./waiting.js";

/** Number of steps in a page of the API. */
const PAGE_STEPS = 100;
/** Up to this many steps are shown without folding any. */
const UNFOLDED_STEPS_MAX = 20;
/** The last steps show where a run is, so they are never folded. */
const LAST_STEPS = 3;
/** Fewer similar steps than this keep their own rows. */
const FOLD_STEPS_MIN = 3;

/** Size of a bar's coordinate system. */
const WIDTH = 1_000;
const HEIGHT = 20;
const BAR_WIDTH_MIN = 6;
/** A period in which no step starts or ends is shortened if it lasts this many typical requests, and at least a second. */
const LONG_GAP_REQUESTS = 20;
const LONG_GAP_MS_MIN = 1_000;
/** Beyond this many long gaps, they share the width that this many would have. */
const FULL_LONG_GAPS_MAX = 8;
/** Distance between two labels of the time axis, in a bar's coordinates. */
const TICK_DISTANCE_MIN = 230;
const TICKS_MAX = 4;

/** @typedef {Schema<"Step"> & { statement?: string, sql?: string }} Step A request to a database has the last two. */

/** The statements of the generation that was shown last. They never change. */
let lastStatements = { key: "", destinations: /** @type {Schema<"DeclaredDestination">[]} */ ([]) };

/**
 * Returns the steps of an execution, with the SQL of those that call a statement. Like the rest of a pack's code, SQL is
 * shown only to tokens that can list packs.
 * @param {Get} get The view's own `get`, which is aborted when the user navigates away.
 * @param {Schema<"Execution">} item
 * @returns {Promise<Step[]>}
 */
async function withStatements(get, { pack, generation, steps }) {
  if (!can("list_packs") || !steps.some(({ kind }) => kind === "request")) return steps;
  const key = `${pack}@${generation}`;
  if (lastStatements.key !== key) {
    const { items } = await get("/api/v1/packs", { pack });
    lastStatements = { key, destinations: items.find((item) => item.generation === generation)?.destinations ?? [] };
  }
  return steps.map((step) => {
    const statements = lastStatements.destinations.find(({ name }) => name === step.target)?.statements ?? {};
    // A pack declares its SQL statements by name. Calling one is recorded as a request to the path `/NAME`.
    const statement = step.path?.slice(1) ?? "";
    if (step.kind !== "request" || !Object.hasOwn(statements, statement)) return step;
    return { ...step, statement, sql: statements[statement].sql };
  });
}

/**
 * Returns a panel with the steps of an execution, or null if it has none.
 * @param {View} view
 * @param {Schema<"Execution">} item
 */
export async function stepSection({ path, query, get }, item) {
  if (item.step_count === 0) return null;
  const scale = timeScale(item.steps);
  const rows = fold(await withStatements(get, item)).map((steps) =>
    steps.length === 1 ? stepRow(item, steps[0], scale) : foldedRow(item, steps, scale),
  );
  const finished = item.step_count - item.pending_step_count;
  return panel(
    "Steps",
    [h("span", { class: "hint" }, `${count(finished)} of ${count(item.step_count)} finished`)],
    stepPager(item, path, query),
    h("div", { class: "waterfall" }, rows.length > 0 && axis(scale), rows),
    scale.gaps.length > 0 ? hint("Shaded periods are shortened.") : null,
  );
}

/** @param {Schema<"Execution">} item @param {string} path @param {URLSearchParams} query */
function stepPager({ step_count: total, steps }, path, query) {
  if (steps.length === total) return null;
  const lastPage = Math.max(total - PAGE_STEPS, 0);
  const first = query.has("from_step") ? Number(query.get("from_step")) : lastPage;
  const href = (start) => `#${withQuery(path, { ...Object.fromEntries(query), from_step: start })}`;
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

/** Splits steps into rows. Consecutive steps share one if nothing tells them apart. @param {Step[]} steps */
function fold(steps) {
  if (steps.length <= UNFOLDED_STEPS_MAX) return steps.map((step) => [step]);
  /** @type {Step[][]} */
  const groups = [];
  for (const step of steps.slice(0, -LAST_STEPS)) {
    const previous = groups.at(-1)?.at(-1);
    if (previous?.number === step.number - 1 && likeness(previous) === likeness(step)) groups.at(-1)?.push(step);
    else groups.push([step]);
  }
  const rows = groups.flatMap((group) => (group.length < FOLD_STEPS_MIN ? group.map((step) => [step]) : [group]));
  return [...rows, ...steps.slice(-LAST_STEPS).map((step) => [step])];
}

/** @param {Step} step */
const wasRetried = ({ attempts }) => attempts !== null && attempts > 1;

/** Returns a text that is equal for steps that may be folded into one row. @param {Step} step */
function likeness(step) {
  const [label, tone] = outcome(step);
  if (wasRetried(step)) return `${label} after retries`;
  return tone === "good" || label === "withdrawn" ? "uneventful" : `${label} ${step.kind}`;
}

/** Returns when a step started and when it ended, which is now if it has not. @param {Step} step */
function span({ started_at: startedAt, finished_at: finishedAt }) {
  const start = Date.parse(startedAt);
  return [start, Math.max(start, finishedAt ? Date.parse(finishedAt) : now())];
}

/**
 * Maps times to positions. The scale is linear, except that long gaps are shortened, since a sleep of a day would
 * otherwise reduce every request to a line. A gap is the period between two consecutive starts or ends of steps.
 *
 * Returns the mapping `x`, the first time, the times to label, and the `[from, to]` of each shortened gap.
 * @param {Step[]} steps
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
  // It is also at least a quarter as wide as the short gaps together, so that it stays visible among many. The constant
  // lower bound keeps the milliseconds between two steps from filling the chart.
  const longGap = Math.max(LONG_GAP_MS_MIN / 4, ...short, short.reduce((sum, gap) => sum + gap, 0) / 4);
  const shortened = longGap * Math.min(1, FULL_LONG_GAPS_MAX / (gaps.length - short.length));
  const isShortened = (gap) => gaps.length > 1 && isLong(gap) && shortened > 0 && gap > shortened;
  // `offsets[i]` is the distance of `times[i]` from the start, after shortening. `x` interpolates between them.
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
  const shortenedGaps = gaps.flatMap((gap, index) => (isShortened(gap) ? [[times[index], times[index + 1]]] : []));
  const start = times[0];
  const end = times[times.length - 1];
  // Round times mean nothing inside a shortened gap, so the axis then says when such gaps begin and end.
  const candidates = shortenedGaps.length > 0 ? [start, end, ...shortenedGaps.flat()] : roundTimes(start, end);
  const ticks = [];
  for (const at of candidates)
    if (ticks.every((tick) => Math.abs(x(at) - x(tick)) >= TICK_DISTANCE_MIN)) ticks.push(at);
  return { x, start, ticks: ticks.sort(ascending), gaps: shortenedGaps };
}

/** Returns the times up to `end` that are a round duration after `start`. */
function roundTimes(start, end) {
  const least = Math.max((end - start) / TICKS_MAX, 1);
  // Count in days, hours or minutes if labels are more than half of one apart, and otherwise in milliseconds.
  const unit = [86_400_000, 3_600_000, 60_000].find((length) => 2 * least > length) ?? 1;
  const magnitude = unit * 10 ** Math.max(Math.floor(Math.log10(least / unit)), 0);
  const step = magnitude * ([1, 2, 5].find((factor) => factor * magnitude >= least) ?? 10);
  return Array.from({ length: Math.floor((end - start) / step) + 1 }, (_, index) => start + index * step);
}

const formatLength = (length) => (length < 60_000 ? latency(length) : duration(length));

/** Renders the time axis, which counts from the first step that is shown. @param {ReturnType<typeof timeScale>} scale */
function axis({ x, start, ticks }) {
  const label = (at) => {
    const share = x(at) / WIDTH;
    const anchor = at === start ? "start" : share > 0.9 ? "end" : "middle";
    const position = { x: `${(100 * share).toFixed(1)}%`, y: "70%", "text-anchor": anchor };
    return h("text", position, at === start ? "0" : `+${formatLength(at - start)}`);
  };
  return h(
    "div",
    { class: "time-axis" },
    h("span", null, `From ${absolute(start)}`),
    h("svg", { "aria-hidden": "true" }, ticks.map(label)),
  );
}

/** @param {Step[]} steps @param {ReturnType<typeof timeScale>} scale */
function bars(steps, { x, gaps, ticks }) {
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
    h("path", { class: "tick", d: ticks.map((at) => `M${x(at).toFixed(1)} 0V${HEIGHT}`).join("") }),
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
      h("span", { class: "step-duration" }, formatLength(length)),
      h("span", { class: "step-outcome" }, badges),
      note ? h("span", { class: "step-note" }, note) : null,
    ),
    content,
  );
}

/** @param {Schema<"Execution">} item @param {Step[]} steps */
function foldedRow(item, steps, scale) {
  const isUneventful = likeness(steps[0]) === "uneventful";
  const [label, tone] = isUneventful ? ["completed", "good"] : outcome(steps[0]);
  const kinds = Map.groupBy(steps, (step) => `${step.sql ? "SQL" : (step.method ?? step.kind)} ${step.target}`.trim());
  const summary = [...kinds].map(([kind, { length }]) => (kinds.size > 1 ? `${kind} × ${length}` : kind)).join(", ");
  const title = [h("strong", null, `${steps.length} steps`), " ", h("span", { class: "none" }, summary)];
  const times = steps.flatMap(span);
  const badges = [wasRetried(steps[0]) ? badge("retried", "warn") : null, badge(label, tone)];
  const cells = [`${steps[0].number}…`, title, bars(steps, scale), Math.max(...times) - Math.min(...times), badges];
  const rows = steps.map((step) => stepRow(item, step, scale));
  return row(`steps ${steps[0].number}`, tone, cells, null, h("div", { class: "folded" }, rows));
}

/** @param {Schema<"Execution">} item @param {Step} step */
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

/** @param {Step} step */
function stepTitle({ kind, method, path, target, statement }) {
  if (statement) return `SQL ${statement}`;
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

/** Returns the label and the tone of a step. @param {Step} step */
function outcome({ kind, state, status, error, refused, waiting, sql }) {
  // Once a run is cancelled, the host refuses the steps that its flow starts outside a `compensate` block.
  if (refused) return ["refused", "warn"];
  // A step is withdrawn if the flow has stopped waiting for it, for example because it lost a race.
  if (kind === "request" && state === "withdrawn") return ["aborted", "muted"];
  // A step on the pack's key-value records has a status only if there was a conflict, and it is then 409.
  if (kind === "records" && status !== null) return ["conflict", "warn"];
  // The statuses of SQL steps are the host's own, and mean nothing to someone who knows databases.
  if (sql && state === "completed") return (status ?? 0) < 400 ? ["completed", "good"] : ["rejected", "warn"];
  if (state === "failed") return [error?.kind ?? state, "bad"];
  if (state === "completed" && status !== null) return [String(status), status < 400 ? "good" : "warn"];
  const completed = { wait: "received", start: "started", signal: "sent", timer: "fired" }[kind] ?? "completed";
  if (state === "completed") return [completed, "good"];
  if (state !== "pending") return [state, "muted"];
  if (kind !== "request" || !waiting) return [kind === "sleep" ? "sleeping" : "waiting", "info"];
  const label = { scheduled: "queued", publishing: "in flight", retrying: "retrying" }[waiting.state];
  return [label ?? waiting.state, stateTone(waiting.state)];
}

/** @param {Schema<"Execution">} item @param {Step} step */
function stepDetails(item, step) {
  const { kind, waiting, child } = step;
  const due = kind === "sleep" ? "Wakes up" : "Times out";
  const hasContent = kind !== "sleep" && kind !== "timer" && (kind !== "wait" || step.state === "completed");
  // Leave out the attempts that did not fail: the one that succeeded or is in flight, and the `retries`, which are
  // responses that the flow has declared retryable. The API lists only the first five failures with the step.
  const failures =
    (step.attempts ?? 0) - step.retries - (step.state === "completed" || waiting?.state === "publishing" ? 1 : 0);
  const unlisted = failures - step.failed_attempts.length;
  return h(
    "div",
    { class: "step-details" },
    step.sql ? codeBlock("Statement", step.sql) : null,
    propertyList([
      ["Started", time(step.started_at)],
      ["Finished", time(step.finished_at)],
      // A request's next attempt also depends on the queue for its destination, so only the run states its time.
      [due, kind === "request" ? null : time(waiting?.eligible_at)],
      ["Received", step.response_bytes > 0 ? bytes(step.response_bytes) : null],
      ["Redirected to", step.redirected_to && h("code", null, step.redirected_to)],
      ["Stored body", step.blob && [h("code", null, step.blob.id), ` (${bytes(step.blob.size)})`]],
      ["Idempotency key", step.sql ? null : step.idempotency_key && h("code", null, step.idempotency_key)],
      ["Message", idLink(step.message_id)],
      ["Signal", idLink(step.signal_id)],
      // A successor is the new execution in which a flow continues without its earlier steps.
      [kind === "continue" ? "Successor" : "Child", child && [idLink(child.id), " ", badge(child.status)]],
      ["Retries requested by the flow", step.retries || null],
      // When an operator replays a run, the new execution can take over recorded steps instead of repeating them.
      ["Reused", step.reused ? "from the replayed run" : null],
    ]),
    step.failed_attempts.length > 0 ? h("ul", { class: "attempts" }, step.failed_attempts.map(attemptItem)) : null,
    // A request is sent as a message, which has its own page.
    unlisted > 0 ? hint(`The message lists ${plural(unlisted, "further attempt", "further attempts")}.`) : null,
    hasContent
      ? h(
          "p",
          null,
          button(step.sql ? "Parameters and result" : "Inspect", "small", () =>
            inspect(stepTitle(step), () => exchange(item, step)),
          ),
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
 * @param {Schema<"Execution">} item
 * @param {Step} step
 */
async function exchange(item, { number, sql }) {
  if (!can("show_execution.journal")) return hint("Payloads are hidden from this token.");
  const { journal } = await get("/api/v1/executions/{id}", { id: item.id, journal: true, from_step: number });
  const step = journal?.steps[0];
  if (!step) return h("p", null, "The step is no longer retained.");
  if (sql) return sqlExchange(sql, step);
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

/** @param {string} sql @param {Schema<"JournalStep">} step */
function sqlExchange(sql, { body: parameters, response, error }) {
  return [
    h("h3", null, "Statement"),
    codeBlock("Statement", sql),
    h("h3", null, "Parameters"),
    body(parameters, null),
    hint(/:tenant\b/.test(sql) && "The host binds `:tenant` to the name of the run's tenant."),
    h("h3", null, response && response.status >= 400 ? "Refusal" : "Result"),
    response ? body(response.body, null) : h("p", null, error?.message ?? "No outcome yet."),
  ];
}
