// Buttons that act on one run or event: start, signal, cancel, skip, dismiss, replay, prioritize and verify. The
// button that deletes a record is here too.
//
// A run consists of one or more *executions*, each of which records its *steps*, such as requests, with their results.
// A *replay* is a new execution that an operator starts. The runs about one object (their *source*) execute one after
// another in a *lane*. A *signal* is a named message that ends the wait of a run.

import { ApiError, get, post, send } from "../api.js";
import { badge, executionLink, idLink } from "../components.js";
import { h } from "../dom.js";
import { tenantField } from "../fields.js";
import { parseJson } from "../format.js";
import { can, isOperator } from "../session.js";
import { actionButton, checkApplied, shellQuote, stateMessage } from "./common.js";

const newIdempotencyKey = () => `console-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`;

/**
 * Returns the button that starts a flow, and then opens the run.
 * @param {string} pack
 * @param {Schema<"DeclaredFlow">} flow
 * @param {string[]} tenants The names to suggest.
 */
export function startRun(pack, { name: flow, scheduled, offered, with_source_key }, tenants) {
  if (!offered && !isOperator()) return null;
  // Confirming again after a lost response must not start a second run.
  const idempotencyKey = newIdempotencyKey();
  const inputFields = [
    { name: "input", label: "Input", type: "json", rows: 8, hint: "Any JSON value. Leave empty for null." },
    { name: "source_key", label: "Source key", hint: "Runs with the same key execute in order.", advanced: true },
  ].filter(({ name }) => name !== "source_key" || with_source_key || isOperator());
  return actionButton("Start…", "primary", {
    operation: "start_run",
    title: `Start ${flow} of ${pack}`,
    paragraphs: scheduled ? ["It starts after any run of the schedule that is in progress."] : [],
    fields: [
      { ...tenantField(tenants.length === 1 ? tenants[0] : null), required: true, suggestions: tenants },
      ...(scheduled ? [] : inputFields),
      { name: "connection", label: "Connection", hint: "Needed if the tenant has several.", advanced: true },
    ],
    command: ({ tenant, connection, input, source_key: key }) =>
      `forebay run start ${pack} ${flow} --tenant ${tenant || "TENANT"}` +
      (connection ? ` --connection ${shellQuote(connection)}` : "") +
      (input ? ` --input ${shellQuote(input)}` : "") +
      (key ? ` --source-key ${shellQuote(key)}` : ""),
    run: async ({ tenant, connection, input, source_key: key }) => {
      const names = { pack, flow, connection: connection || undefined };
      const request = { ...names, input: parseInput(input), source_key: key || undefined };
      const { id } = await post("/api/v1/runs", { tenant }, { ...request, idempotency_key: idempotencyKey });
      location.hash = `/runs/${id}`;
      return "The run has started.";
    },
  });
}

function parseInput(text, noun = "input") {
  try {
    return text?.trim() ? parseJson(text) : undefined;
  } catch (error) {
    throw new ApiError(0, "invalid", `The ${noun} is not valid JSON: ${error.message}`);
  }
}

/** Returns the button that claims an event's run ahead of all others. @param {Schema<"EventDetail">} event */
export function runEvent(event) {
  return actionButton("Run next…", "primary", {
    operation: "prioritize_event",
    title: `Run event ${event.id} next`,
    paragraphs: [
      "Claims the event's run ahead of the rest of the pack's queue. Lane ordering, delays and leases still apply. If one blocks the claim, the error identifies it.",
    ],
    command: `forebay event prioritize ${event.id}`,
    run: async () => {
      const item = await post("/api/v1/events/{id}/prioritize", { id: event.id });
      return stateMessage(`Run ${item.id}`, item.status);
    },
  });
}

/**
 * Returns the button that repeats an event's completed runs without side effects.
 * @param {Schema<"EventDetail">} event
 */
export function verifyEvent(event) {
  return actionButton("Verify…", "primary", {
    operation: "verify_events",
    title: `Verify event ${event.id}`,
    paragraphs: [
      "Repeats the completed runs with their original generation and recorded reads, then compares the outputs. Nothing is sent or changed.",
    ],
    command: `forebay event verify ${event.id}`,
    run: async () => verificationResult(await post("/api/v1/events/verify", {}, { event: event.id })),
  });
}

/** @param {Schema<"Verification">} verification */
function verificationResult({ same, differing, unknown, runs }) {
  const counts = `${same} identical, ${differing} different, ${unknown} not comparable.`;
  const items = runs.map((run) => {
    const actual = "actual" in run ? h("pre", { tabindex: "0" }, JSON.stringify(run.actual, null, 2)) : null;
    return h(
      "li",
      null,
      badge(run.result),
      ` generation ${run.generation}`,
      "reason" in run ? `: ${run.reason}` : "",
      actual,
    );
  });
  return h("div", null, h("p", null, counts), items.length ? h("ul", null, items) : null);
}

/** Returns the button that skips a failed run to unblock its lane. @param {Schema<"Execution">} item */
export function skipRun(item) {
  return actionButton("Skip…", "danger", {
    operation: "skip_run",
    title: `Skip run ${item.id}`,
    paragraphs: [
      "The run stays failed and its lane is unblocked. This cannot be undone, but the run can still be replayed at the end of the lane.",
    ],
    command: `forebay run skip ${item.id}`,
    run: async () => stateMessage("The run", (await post("/api/v1/runs/{id}/skip", { id: item.id })).status),
  });
}

/** Returns the button that gives up a failed run. @param {Schema<"Execution">} item */
export function dismissRun(item) {
  return actionButton("Dismiss…", "danger", {
    operation: "skip_run.dismiss",
    title: `Dismiss run ${item.id}`,
    paragraphs: [
      "The run becomes cancelled, so it no longer counts as failed or blocks other runs. What it has done stays done.",
      "This cannot be undone, and a replay could then only start over.",
    ],
    command: `forebay run skip ${item.id} --dismiss`,
    run: async () =>
      stateMessage("The run", (await post("/api/v1/runs/{id}/skip", { id: item.id, dismiss: true })).status),
  });
}

/** Returns the button that cancels a run and its children. @param {Pick<Schema<"Run">, "id" | "status">} item */
export function cancelRun(item) {
  return actionButton("Cancel…", "danger", {
    operation: "cancel_run",
    label: "Cancel run",
    title: `Cancel run ${item.id}`,
    paragraphs: ["Its children are cancelled in the same way. A request that is in flight may still take effect."],
    fields: [
      {
        name: "force",
        label: "Compensation",
        // A cancelled flow may first compensate, which is to undo its earlier steps. If the run is already doing so, a
        // second cancellation is useful only with force, so that is preselected.
        value: item.status === "cancelling" && can("cancel_run.force") ? "true" : "",
        when: () => can("cancel_run.force"),
        options: [
          ["", "Let the flow compensate: its other steps fail"],
          ["true", "Force: end the run at once"],
        ],
      },
    ],
    command: ({ force }) => `forebay run cancel ${item.id}${force ? " --force" : ""}`,
    run: async ({ force }) =>
      stateMessage("The run", (await post("/api/v1/runs/{id}/cancel", { id: item.id, force })).status),
  });
}

/**
 * Returns the button that sends one of the signals that a run waits for.
 * @param {Schema<"Execution">} item
 * @param {Schema<"Wait">[]} waits
 */
export function sendSignal({ id, tenant, pack }, waits) {
  // Confirming again after a lost response must report the first signal, which has ended the wait.
  const idempotencyKey = newIdempotencyKey();
  return actionButton("Send signal…", "primary", {
    operation: "send_signal",
    title: "Send a signal",
    paragraphs: ["Only this run receives it. If this wait has ended meanwhile, no run does."],
    fields: [
      {
        name: "wait",
        label: "Signal",
        options: waits.map(({ target, key }, index) => [index, `${target} (key ${key})`]),
      },
      { name: "body", label: "Body", placeholder: '{"approved": true}', hint: "Any JSON value. Leave empty for null." },
    ],
    command: ({ wait, body }) =>
      `forebay run signal ${pack} ${waits[wait].target} ${shellQuote(waits[wait].key)} --tenant ${tenant}` +
      ` --run ${id} --step ${waits[wait].step}` +
      (body ? ` --body ${shellQuote(body)}` : ""),
    run: async ({ wait, body }) => {
      const { target: name, key, step } = waits[wait];
      const signal = { pack, name, key: key ?? "", run: id, step, body: parseInput(body, "body") };
      const sent = await post("/api/v1/signals", { tenant }, { ...signal, idempotency_key: idempotencyKey });
      return h("p", null, "Sent as ", idLink(sent.event_id), ". This run has received it.");
    },
  });
}

/** Returns the number in `3` or `PACK@3`. */
const generationNumber = (text) => (text ? Number(text.split("@").at(-1)) : undefined);

/** Returns the button that replays a finished run. @param {Schema<"Execution">} item */
export function replayRun(item) {
  // A replay can reuse recorded results only while its code starts the same steps. If it differs before a write (a
  // request that has changed something) that had succeeded, it could send that write twice, so the host stops it. The
  // two overrides are offered only once that has happened, in this execution or when the dialog was submitted.
  let wouldRepeat = item.failure?.class === "repeated_write";
  return actionButton("Replay…", "primary", {
    operation: "replay_runs",
    title: `Replay run ${item.id}`,
    paragraphs: [
      item.status === "failed"
        ? "The run goes on with a new execution, in its old place if it blocks its lane."
        : "Creates a new run at the end of the source's lane.",
      "Receivers get its messages in addition to those already emitted.",
    ],
    fields: [
      {
        name: "from_step",
        label: "Send again from step",
        type: "number",
        standsFor: { from_start: 0 },
        hint: `Earlier steps are reused. Leave empty to ${item.status === "failed" ? "reuse all successes" : "start over"}.`,
        when: () => item.step_count > 0 && can("replay_runs.from_step"),
      },
      {
        name: "allow_repeats",
        label: "Writes that have succeeded",
        options: [
          ["", "Stop instead of repeating one"],
          ["true", "Allow them to be repeated"],
        ],
        when: () => wouldRepeat && can("replay_runs.allow_repeats"),
      },
      {
        // This is safe only if the changed requests mean the same, as after an update of a client library.
        name: "same_writes",
        label: "A request with other headers, query, body or API version",
        options: [
          ["", "Is a different request"],
          ["true", "Is the same, and keeps its recorded result"],
        ],
        when: () => wouldRepeat && can("replay_runs.same_writes"),
      },
      {
        name: "generation",
        label: "Generation",
        pattern: `(${item.pack}@)?\\d+`,
        hint: `Leave empty for the active generation. This run used ${item.pack}@${item.generation}.`,
        when: () => can("replay_runs.generation"),
      },
    ],
    command: ({ generation, from_step, allow_repeats, same_writes }) =>
      [
        `forebay run replay ${item.id}`,
        generation && `--generation ${generationNumber(generation)}`,
        from_step && `--from-step ${from_step}`,
        allow_repeats && "--allow-repeats",
        same_writes && "--same-writes",
      ]
        .filter(Boolean)
        .join(" "),
    run: async ({ generation, from_step, allow_repeats, same_writes }) => {
      const options = { generation: generationNumber(generation), from_step, allow_repeats, same_writes };
      const result = await post("/api/v1/runs/replay", options, { ids: [item.id] });
      wouldRepeat ||= result.skipped[0]?.error.code === "would_repeat";
      if (result.conflicts.length > 0) throw conflictError(result.skipped[0].error.message, result.conflicts[0]);
      checkApplied(result);
      const [{ run_id: id, already_replayed: alreadyReplayed }] = result.replays;
      const child = await get("/api/v1/executions/{id}", { id });
      return h(
        "p",
        null,
        alreadyReplayed ? "Already replayed as " : "Replayed as ",
        executionLink(child),
        ", which is ",
        badge(child.status),
        ".",
      );
    },
  });
}

/**
 * Returns an error that shows how a replay would differ.
 * @param {string} message
 * @param {Schema<"StepConflict">} conflict
 */
function conflictError(message, { reason, recorded, requested }) {
  const step = (title, value) => value && [h("h3", null, title), h("pre", null, JSON.stringify(value, null, 2))];
  const details = [h("p", null, reason), step("Recorded", recorded), step("The replay would make", requested)];
  return Object.assign(new ApiError(0, "would_repeat", message), { details });
}

/**
 * Returns the button that deletes a record or the state of a source.
 *
 * @param {Schema<"RecordDetail">} record
 * @param {string} [connection]
 */
export function deleteRecord({ tenant, pack, kind, key }, connection) {
  const isState = kind === "state";
  const owner = `--tenant ${tenant}${connection ? ` --connection ${shellQuote(connection)}` : ""}`;
  return actionButton("Delete…", "danger", {
    operation: "delete_record",
    title: `Delete the ${isState ? "state of" : "record"} ${key}`,
    paragraphs: ["A flow that has already read it may write it again. This cannot be undone."],
    command: `forebay record delete ${pack} ${shellQuote(key)}${isState ? " --state" : ""} ${owner}`,
    run: async () => {
      await send("DELETE", "/api/v1/record", { tenant, pack, connection, kind, key });
      return `The ${isState ? "state" : "record"} is deleted.`;
    },
  });
}
