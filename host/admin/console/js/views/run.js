// Run detail view: state, last failure and recorded reads.

import { replayRun, skipRun } from "../actions/work.js";
import {
  badge,
  body,
  emptyState,
  copyable,
  heading,
  idLink,
  link,
  notice,
  propertyList,
  section,
  time,
} from "../components.js";
import { h } from "../dom.js";
import { generation } from "../format.js";
import { stepSection } from "./steps.js";

/** Descriptions of the non-terminal states. */
const STATE_DESCRIPTIONS = {
  ready: "Waiting for a free executor.",
  delayed: "The last attempt failed. It will be retried after a delay.",
  blocked: "Blocked by an earlier run in the same lane.",
  processing: "Claimed by a host and running.",
  waiting: "Waiting for the unfinished steps below. It blocks its lane, but occupies no executor.",
};

/** @param {View} view */
export async function run({ id, get }) {
  const item = await get("/api/v1/runs/{id}", { id });
  const isFinished = ["done", "dead"].includes(item.state);
  return [
    heading("Run", {
      state: badge(item.state),
      description: copyable(item.id),
      actions: [isFinished && !item.replayed_at ? replayRun(item) : null, item.state === "dead" ? skipRun(item) : null],
    }),
    STATE_DESCRIPTIONS[item.state] ? h("p", { class: "lead" }, STATE_DESCRIPTIONS[item.state]) : null,
    item.failure ? failureNotice(item) : null,
    section(
      "Execution",
      propertyList([
        ["Event", idLink(item.event_id)],
        ["Pack", link(generation(item), `/queue/${item.pack}`)],
        ["Tenant", item.tenant],
        ["Type", item.work_type.replaceAll("_", " ")],
        ["Queue class", item.queue_class],
        ["Source", sourceLink(item)],
        ["Projection", item.projection],
        ["Action", idLink(item.action)],
        ["Replay of", idLink(item.replay_of)],
        ["Replayed", time(item.replayed_at)],
        ["Attempts", item.attempt],
        ["Failures", item.failures],
        ["Created", time(item.created_at)],
        ["Runs after", isFinished ? null : time(item.run_after)],
        ["Leased until", time(item.lease_until)],
        ["Finished", time(item.finished_at)],
        ["Ignored by flow", item.ignored ? "yes" : null],
        ["Note", item.note],
        ["Output SHA-256", item.output_sha256 === null ? null : h("code", null, item.output_sha256)],
      ]),
    ),
    stepSection("Steps", item),
    item.reads ? section("Reads", reads(item.reads)) : null,
  ];
}

/** Renders a link to the state and events of a source. @param {Schema<"Run"> | Schema<"EventDetail">} item */
export function sourceLink({ tenant, pack, source_key: key }) {
  return key && link(key, "/source", { tenant, pack, key });
}

/** Renders the last failure of a run. @param {Schema<"Run">} item */
export function failureNotice({ failure, state }) {
  const description = state === "dead" ? "Failed permanently" : "Last attempt failed";
  return notice(
    state === "dead" ? "bad" : "warn",
    h("strong", null, `${description}: ${failure.class.replaceAll("_", " ")}`),
    h("pre", null, failure.message),
  );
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
