// One execution of a run: its steps, input, children, log and details, with links to the run's other executions.
//
// run.js shows this below the summary of a run. A run has more than one execution if its flow has continued afresh, or
// an operator has replayed it.

import { cancelRun, dismissRun, replayRun, sendSignal, skipRun } from "../actions/work.js";
import { orElse, withQuery } from "../api.js";
import {
  badge,
  body,
  clip,
  codeBlock,
  emptyState,
  executionLink,
  headers,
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
import { bytes, count, generation, plural } from "../format.js";
import { ENDED_STATUSES } from "../states.js";
import { stepSection } from "./steps.js";
import { CALLBACK } from "./waiting.js";

/** Number of children on a page. */
const PAGE_CHILDREN = 15;

const LEVEL_TONES = { trace: "muted", debug: "muted", info: "info", warn: "warn", error: "bad" };

/** An input never changes, so refreshes reuse it. @type {Schema<"EventDetail"> | Schema<"MessageDetail"> | null} */
let lastInput = null;

/** Fetches an execution, with the pages of steps and children that the URL names. @param {View} view */
export function fetchExecution({ query, get }, id) {
  const number = (name) => (query.get(name) ? Number(query.get(name)) : null);
  return get("/api/v1/executions/{id}", { id, from_step: number("from_step"), from_child: number("from_child") });
}

/** @param {View} view @param {Schema<"Run">} run @param {Schema<"ExecutionDetail">} item */
export async function executionSections(view, run, item) {
  const [steps, input] = await Promise.all([stepSection(view, item), inputSection(view.get, item)]);
  const { usage } = item;
  return [
    executionPager(run, item),
    // `run.execution_id` is the latest execution, whose error the summary of the run already shows.
    item.id !== run.execution_id && failureSection(item),
    item.journal_pruned && notice("info", "Its steps and log have been deleted after “retention.journals_days”."),
    // Once a run is cancelled, the host refuses the steps that its flow starts outside a `compensate` block.
    item.refused_step_count > 0 && refusalNotice(item),
    steps,
    h("div", { class: "columns data", "data-key": "data" }, input, responseSection(item)),
    childSection(item, view),
    logSection(item.logs),
    // Reads are values that the host has looked up for the flow, and recorded so that the run can be repeated.
    item.reads ? section("Reads", reads(item.reads)) : null,
    section(
      "Details",
      propertyList([
        ["Execution", item.id === run.id ? null : h("code", null, item.id)],
        ["Flow", item.route === run.flow ? null : item.route],
        ["Event", idLink(item.event_id)],
        ["Origin", item.origin],
        ["Parent", idLink(item.parent_id)],
        ["Tags", item.tags.length ? item.tags.map((tag) => [link(tag, "/runs", { tag }), " "]) : null],
        ["Pack", link(generation(item), "/packs")],
        ["Source", sourceLink(item, run.connection)],
        ["Created", time(item.created_at)],
        ["Finished", time(item.finished_at)],
        ["Attempts", item.attempt > 1 ? `${item.attempt}, of which ${item.failures} failed` : null],
        ["Fuel", usage && `${count(usage.fuel)} of ${count(usage.fuel_limit)} between two awaits`],
        ["Memory", usage && `${bytes(usage.memory_bytes)} of ${bytes(usage.memory_limit_bytes)}`],
        ["Leased until", time(item.lease_until)],
        ["Queue class", item.queue_class],
        // This is set if a source's events are coalesced into one active and one queued run.
        ["Projection", item.projection],
        ["Timer", idLink(item.action)],
        ["Replay of", item.replay_of && executionLink({ id: item.replay_of })],
        ["Replayed", item.replayed_at && [time(item.replayed_at), " ", idLink(item.event_id, "See the event")]],
        ["Note", item.note],
        ["Output SHA-256", item.output_sha256 === null ? null : h("code", null, item.output_sha256)],
      ]),
    ),
  ];
}

/** Says which execution is shown, and links to the others. @param {Schema<"Run">} run @param {Schema<"Execution">} item */
function executionPager(run, item) {
  // A run has the ID of its first execution, so if that is also its latest, there are no others.
  if (run.id === run.execution_id) return null;
  const place = { [run.id]: "First", [run.execution_id]: "Latest" }[item.id] ?? "Earlier";
  const page = (text, id) =>
    id &&
    id !== item.id &&
    h("a", { href: `#${withQuery(`/runs/${run.id}`, { execution: id })}`, class: "button" }, text);
  return h(
    "nav",
    { class: "pager execution-pager", "aria-label": "Executions" },
    h("h2", null, `${place} execution`, " ", place !== "Latest" && badge(item.continued ? "continued" : item.status)),
    page("First execution", run.id),
    item.replay_of !== run.id && page("Previous execution", item.replay_of),
    item.continued_as !== run.execution_id && page("Next execution", item.continued_as),
    page("Latest execution", run.execution_id),
  );
}

/** Renders what the flow has received: the body of its event or its timer. @param {Get} get @param {Schema<"Execution">} item */
async function inputSection(get, { action, event_id: eventId }) {
  // `action` is the ID of the timer that has caused the execution, if one has. Timers are stored as messages.
  if (lastInput?.id !== (action ?? eventId)) {
    const request = action ? get("/api/v1/messages/{id}", { id: action }) : get("/api/v1/events/{id}", { id: eventId });
    // Retention can delete the input between the two requests.
    lastInput = await request.catch(orElse(404, null));
  }
  const source = lastInput;
  if (!source) return section("Input", hint("It is no longer retained."));
  const origin = idLink(source.id, action ? "Timer" : `Event ${source.type ?? ""}`);
  return panel("Input", [origin], body(source.body, source.content_type));
}

/**
 * Returns the buttons that apply to an execution in its current status.
 * @param {Schema<"Execution">} item
 * @param {(operation: string) => boolean} may The token's rights to it.
 */
export function executionActions(item, may) {
  // A signal ends a wait of the flow. Only a request to a callback URL may send the one named `CALLBACK`.
  const signals = item.waiting_for.filter(({ kind, target }) => kind === "wait" && target !== CALLBACK);
  if (!ENDED_STATUSES.includes(item.status)) {
    const canSignal = signals.length > 0 && may("send_signal");
    return [canSignal && sendSignal(item, signals), may("cancel_run") && cancelRun(item)];
  }
  if (item.replayed_at) return [];
  return [
    may("replay_runs") && replayRun(item),
    may("skip_run") && skipRun(item),
    item.status === "failed" && dismissRun(item),
  ];
}

/** @param {Schema<"Execution">} item */
function refusalNotice({ refused_step_count: total }) {
  return notice(
    "warn",
    h("strong", null, `The cancellation refused ${plural(total, "step", "steps")}`),
    h("p", null, "A clean-up runs only inside ", h("code", null, "compensate"), "."),
  );
}

/** @param {Schema<"ExecutionDetail">} item */
function responseSection({ response }) {
  if (!response) return null;
  const list = response.headers.length ? headers(response.headers) : null;
  return section(`Response ${response.status}`, list, body(response.body, null));
}

/** @param {Schema<"ExecutionDetail">} item @param {View} view */
function childSection(item, { path, query }) {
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
  const href = (start) => `#${withQuery(path, { ...Object.fromEntries(query), from_child: start })}`;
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

/**
 * Renders a link to the state and events of a source.
 *
 * @param {Schema<"Execution"> | Schema<"EventDetail">} item
 * @param {string | null} [connection]
 */
export function sourceLink({ tenant, pack, source_key: key }, connection) {
  return key && link(key, "/record", { tenant, pack, connection, kind: "state", key });
}

/** Renders why an execution has failed. @param {Schema<"Execution">} item */
function failureSection({ failure, status }) {
  if (!failure || status !== "failed") return null;
  return panel("Error of this execution", [badge(failure.class, "bad")], codeBlock("Error", failure.message));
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
