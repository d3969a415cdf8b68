// Run detail view: its input with its result or failure, and then its steps, children, log and details.

import { cancelRun, replayRun, sendSignal, skipRun } from "../actions/work.js";
import { withQuery } from "../api.js";
import {
  badge,
  body,
  clip,
  copyable,
  emptyState,
  headers,
  heading,
  hint,
  idLink,
  link,
  notice,
  panel,
  propertyList,
  section,
  table,
  time,
} from "../components.js";
import { h } from "../dom.js";
import { absolute, bytes, count, elapsed, generation, plural, relative } from "../format.js";
import { ENDED_STATUSES } from "../states.js";
import { CALLBACK, stepSection } from "./steps.js";

/** Number of children on a page. */
const PAGE_CHILDREN = 15;
/** Number of the things that a run waits for that are named. */
const WAITS_MAX = 3;

const QUEUE_REASONS = {
  executor: "Waiting for an executor.",
  earlier_run: "Queued behind an earlier run in the same lane.",
  hold: "Held, because all work is on hold, or the tenant is disabled or far over its quota.",
};

const LEVEL_TONES = { trace: "muted", debug: "muted", info: "info", warn: "warn", error: "bad" };

/** An input never changes, so refreshes reuse it. @type {Schema<"EventDetail"> | Schema<"MessageDetail"> | null} */
let lastInput = null;

/** @param {View} view */
export async function run({ id, query, get }) {
  const number = (name) => (query.get(name) ? Number(query.get(name)) : null);
  const item = await get("/api/v1/runs/{id}", { id, from_step: number("from_step"), from_child: number("from_child") });
  const input = await inputSection(get, item);
  const { usage } = item;
  const outputs = [failureSection(item), resultSection(item), responseSection(item)].filter(Boolean);
  return [
    heading(`Run ${item.route}`, {
      state: badge(item.status),
      description: [summary(item), copyable(item.id)],
      actions: runActions(item),
    }),
    statusNotices(item),
    h(
      "div",
      { class: "columns data", "data-key": "data" },
      input,
      outputs.length ? h("div", { class: "stack" }, outputs) : null,
    ),
    stepSection("Steps", item, query),
    childSection(item, query),
    logSection(item.logs),
    item.reads ? section("Reads", reads(item.reads)) : null,
    section(
      "Details",
      propertyList([
        ["Event", idLink(item.event_id)],
        ["Origin", item.origin],
        ["Parent", idLink(item.parent_id)],
        ["First run", idLink(item.chain_id)],
        ["Tags", item.tags.length ? item.tags.map((tag) => [link(tag, "/runs", { tag }), " "]) : null],
        ["Last successor", item.last_successor === item.continued_as ? null : idLink(item.last_successor)],
        ["Pack", link(generation(item), `/queue/${item.pack}`)],
        ["Tenant", item.tenant],
        ["Source", sourceLink(item)],
        ["Created", time(item.created_at)],
        ["Finished", time(item.finished_at)],
        ["Attempts", item.attempt > 1 ? `${item.attempt}, of which ${item.failures} failed` : null],
        ["Fuel", usage && `${count(usage.fuel)} of ${count(usage.fuel_limit)} between two awaits`],
        ["Memory", usage && `${bytes(usage.memory_bytes)} of ${bytes(usage.memory_limit_bytes)}`],
        ["Leased until", time(item.lease_until)],
        ["Queue class", item.queue_class],
        ["Projection", item.projection],
        ["Timer", idLink(item.action)],
        ["Replay of", idLink(item.replay_of)],
        ["Replayed", item.replayed_at && [time(item.replayed_at), " ", idLink(item.event_id, "See the event")]],
        ["Note", item.note],
        ["Output SHA-256", item.output_sha256 === null ? null : h("code", null, item.output_sha256)],
      ]),
    ),
  ];
}

/** Renders where and when a run has executed. @param {Schema<"Run">} item */
function summary(item) {
  const pack = link(generation(item), "/runs", { pack: item.pack, route: item.route });
  const length = elapsed(item.created_at, item.finished_at);
  const timing = item.finished_at ? `took ${length}, ${relative(item.finished_at)}` : `started ${length} ago`;
  return h("span", { class: "summary" }, pack, ` · ${item.tenant} · ${timing}`);
}

/** Renders what the flow has received: the body of its event or its timer. @param {Get} get @param {Schema<"Run">} item */
async function inputSection(get, { action, event_id: eventId }) {
  if (lastInput?.id !== (action ?? eventId)) {
    const request = action ? get("/api/v1/messages/{id}", { id: action }) : get("/api/v1/events/{id}", { id: eventId });
    // Retention can delete the input between the two requests.
    lastInput = await request.catch((error) => (error.status === 404 ? null : Promise.reject(error)));
  }
  const source = lastInput;
  if (!source) return section("Input", hint("It is no longer retained."));
  const origin = idLink(source.id, action ? "Timer" : `Event ${source.type ?? ""}`);
  return panel("Input", [origin], body(source.body, source.content_type));
}

/** Returns the buttons that apply to a run in its current status. @param {Schema<"Run">} item */
export function runActions(item) {
  const signals = item.waiting_for.filter(({ kind, target }) => kind === "wait" && target !== CALLBACK);
  if (!ENDED_STATUSES.includes(item.status))
    return [signals.length ? sendSignal(item, signals) : null, cancelRun(item)];
  return [item.replayed_at ? null : replayRun(item), item.status === "failed" ? skipRun(item) : null];
}

/** Renders why a run has not ended, or what is notable about its end. @param {Schema<"Run">} item */
export function statusNotices(item) {
  const description = {
    queued: item.queued_for && QUEUE_REASONS[item.queued_for],
    retrying: ["The next attempt is due ", time(item.run_after)],
    cancelling: "The run has been cancelled. It ends once its flow has compensated.",
  }[item.status];
  return [
    description ? h("p", { class: "lead" }, description) : null,
    item.continued_as ? notice("info", "The run has continued as ", idLink(item.continued_as), ".") : null,
    item.waiting_for.length > 0 ? waitNotice(item) : null,
    item.journal_pruned ? notice("info", "Its steps and log have been deleted after “retention.journals_days”.") : null,
    item.refused_step_count > 0 ? refusalNotice(item) : null,
  ];
}

/** @param {Schema<"Run">} item */
function refusalNotice({ refused_step_count: total }) {
  return notice(
    "warn",
    h("strong", null, `The cancellation refused ${plural(total, "step", "steps")}`),
    h("p", null, "A clean-up runs only inside ", h("code", null, "compensate"), "."),
  );
}

/** @param {Schema<"Run">} item */
function waitNotice({ waiting_for: waits, pending_step_count: total }) {
  /** @param {Schema<"Wait">} wait */
  const line = (wait) => {
    const until = wait.until && `${absolute(wait.until)} (${relative(wait.until)})`;
    const text = wait.kind === "request" ? `, next attempt at ${until}` : `, until ${until}`;
    // A child has no timeout of its own.
    const suffix = until && wait.kind !== "call" ? text : null;
    return h("li", null, `Step ${wait.step}: ${waitLabel(wait)}`, waitKey(wait), suffix);
  };
  /** @param {Schema<"Wait">} wait */
  const waitKey = ({ target, key }) => (key && target !== CALLBACK ? [" with the key ", h("code", null, key)] : null);
  const more = total > WAITS_MAX ? h("li", null, `and ${count(total - WAITS_MAX)} more`) : null;
  const lines = h("ul", { class: "waits" }, waits.slice(0, WAITS_MAX).map(line), more);
  return notice("info", h("strong", null, "Waiting for"), lines);
}

/** Names something that a run waits for. @param {Schema<"Wait">} wait */
export function waitLabel({ kind, target }) {
  if (kind === "wait") return target === CALLBACK ? "callback" : `signal ${target}`;
  return { request: `request to ${target}`, call: `child ${target}` }[kind] ?? kind;
}

/** @param {Schema<"Run">} item */
export function resultSection({ id, result, result_bytes: size }) {
  if (size === 0) return null;
  const text = JSON.stringify(result, null, 2);
  // An event omits large results.
  const isOmitted = result === null && size > text.length;
  const content = isOmitted
    ? idLink(id, `Show ${bytes(size)}`)
    : h("pre", { tabindex: "0", "aria-label": "Result" }, text);
  return section("Result", content);
}

/** @param {Schema<"RunDetail">} item */
function responseSection({ response }) {
  if (!response) return null;
  const list = response.headers.length ? headers(response.headers) : null;
  return section(`Response ${response.status}`, list, body(response.body, null));
}

/** @param {Schema<"RunDetail">} item @param {URLSearchParams} query */
function childSection(item, query) {
  const { id, child_count: total, failed_child_count: failed, children, next_child: nextChild } = item;
  if (total === 0) return null;
  /** @type {Columns<"Child">} */
  const columns = [
    ["Step", (child) => child.step, "number optional"],
    ["Flow", (child) => idLink(child.id, child.flow), "clip primary"],
    ["Status", (child) => badge(child.status), "fit"],
    ["Source", (child) => clip(child.source_key), "clip"],
    ["ID", (child) => idLink(child.id), "fit optional"],
  ];
  const href = (start) => `#${withQuery(`/runs/${id}`, { ...Object.fromEntries(query), from_child: start })}`;
  const page = (text, start) => h("a", { href: href(start), class: "button" }, text);
  const next = children[PAGE_CHILDREN]?.step ?? nextChild;
  const pages = [query.has("from_child") && page("First page", null), next !== null && page("Next page", next)];
  return panel(
    "Children",
    [
      failed > 0 && link(`${count(failed)} failed`, "/runs", { parent: id, status: "failed" }),
      link(`Search all ${count(total)}`, "/runs", { parent: id }),
    ],
    table("Children", columns, children.slice(0, PAGE_CHILDREN), (child) => child.step, "No further children."),
    pages.some(Boolean) ? h("nav", { class: "pager", "aria-label": "Pages of children" }, pages) : null,
  );
}

/** @param {Schema<"Logs">} logs */
function logSection({ lines, truncated, withheld }) {
  if (withheld) return section("Log", hint("Hidden from this token, because it may quote payloads or responses."));
  if (lines.length === 0) return null;
  /** @param {Schema<"LogLine">} line */
  const line = ({ at, level, message }) =>
    h(
      "li",
      { class: `tone-${LEVEL_TONES[level]}` },
      h("time", { datetime: at }, at.replace("T", " ").replace("Z", "")),
      h("span", { class: "level" }, level),
      h("span", null, message),
    );
  return section(
    "Log",
    truncated ? hint("Earlier lines have been dropped.") : null,
    h("div", { class: "log", tabindex: "0", role: "group", "aria-label": "Log" }, h("ol", null, lines.map(line))),
  );
}

/** Renders a link to the state and events of a source. @param {Schema<"Run"> | Schema<"EventDetail">} item */
export function sourceLink({ tenant, pack, source_key: key }) {
  return key && link(key, "/record", { tenant, pack, kind: "state", key });
}

/** Renders the last failure of a run, unless it has recovered. @param {Schema<"Run">} item */
export function failureSection({ failure, status }) {
  if (!failure || (ENDED_STATUSES.includes(status) && status !== "failed")) return null;
  const title = { failed: "Error", retrying: "Error of the last attempt" }[status] ?? "Error of an earlier attempt";
  const message = h("pre", { tabindex: "0", "aria-label": "Error" }, failure.message);
  return panel(title, [badge(failure.class, status === "failed" ? "bad" : "warn")], message);
}

/** @param {Schema<"Reads">} reads */
function reads({ count, recorded, records }) {
  if (!recorded) return emptyState(`${count} reads were too large to record, or are hidden from this token.`);
  return records.map((record) =>
    h(
      "details",
      { "data-key": `${record.reader} ${record.key}` },
      h(
        "summary",
        null,
        h("code", null, `${record.reader}: ${record.key}`),
        record.value === null ? " (not found)" : "",
      ),
      record.value === null ? null : body(record.value, null),
    ),
  );
}
