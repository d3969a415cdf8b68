// Bulk actions: replaying, cancelling or resolving runs, and redriving (sending again), cancelling or resolving messages.
//
// An action applies to the selected rows, or to all matches of a search. When its dialog opens, it collects the IDs and
// shows their number. On confirmation it sends exactly those, in batches and in the order in which they were queued.
//
// A token other than an operator's may act on only some rows. The host says which, and the others are left out.
//
// A run consists of one or more *executions*, and *replaying* it starts a new one. Runs about the same object (their
// *source*) execute one after another, as do ordered messages. Sorting by `position` keeps that order.

import { get, post } from "../api.js";
import { plural } from "../format.js";
import { selection } from "../lists.js";
import { can, isOperator, ownTenant } from "../session.js";
import { ACTIVE_STATUSES, ENDED_STATUSES } from "../states.js";
import { actionButton, shellQuote } from "./common.js";
import { OUTCOME_FIELD } from "./messages.js";

const SEARCH_PAGE_ROWS = 1_000;
const BATCH_IDS_MAX = 256;
const WHOAMI_IDS_MAX = 64;
/** Larger selections need the CLI. */
const TARGETS_MAX = 200_000;

export const REPLAY = {
  operation: "replay_runs",
  name: "Replay",
  verb: "replayed",
  kind: "primary",
  noun: "run",
  get states() {
    return ownTenant() ? ["failed"] : ENDED_STATUSES;
  },
  // The ID of a run that has succeeded would replay its first execution, so that of the latest execution is sent.
  usesExecutions: true,
  submit: (ids) => post("/api/v1/runs/replay", {}, { ids }),
  description: "Runs them again in source order, on the active generation of their pack, and sends their messages.",
};

export const CANCEL_RUNS = {
  operation: "cancel_runs",
  name: "Cancel",
  verb: "cancelled",
  kind: "danger",
  noun: "run",
  states: ACTIVE_STATUSES,
  // The last run is cancelled first. Otherwise, each would start as soon as the one ahead of it is cancelled.
  isLastFirst: true,
  submit: (ids) => post("/api/v1/runs/cancel", {}, { ids }),
  description:
    "Their pending steps fail, so that they can compensate, and their children and timers are cancelled too.",
};

/** The state by which the actions know a run that has a held step. */
const HELD = "held";

export const RESOLVE_RUNS = {
  operation: "resolve_runs",
  name: "Resolve",
  verb: "resolved",
  kind: "primary",
  noun: "run",
  states: [HELD],
  fields: [OUTCOME_FIELD],
  submit: (ids, values) => post("/api/v1/runs/resolve", {}, { ids, as: values.as }),
  description: "Their held requests may have been carried out. Check with the API, then select the outcome of all.",
};

export const RESOLVE = {
  operation: "resolve_messages",
  name: "Resolve",
  verb: "resolved",
  kind: "primary",
  noun: "message",
  states: ["uncertain"],
  fields: [OUTCOME_FIELD],
  submit: (ids, values) => post("/api/v1/messages/resolve", {}, { ids, as: values.as }),
  description: "They may have been delivered. Check with the receiver, then select the outcome of all.",
};

/**
 * @typedef {Omit<typeof RESOLVE, "fields"> & { fields?: Input[], isLastFirst?: boolean, usesExecutions?: boolean }} Action
 */

export const REDRIVE = {
  operation: "redrive_messages",
  name: "Redrive",
  verb: "redriven",
  kind: "primary",
  noun: "message",
  states: ["failed"],
  submit: (ids) => post("/api/v1/messages/redrive", {}, { ids }),
  description: "Resends the unexpired failed messages in lane order, with their original idempotency keys.",
};

export const CANCEL = {
  operation: "cancel_messages",
  name: "Cancel",
  verb: "cancelled",
  kind: "danger",
  noun: "message",
  states: ["scheduled", "retrying"],
  submit: (ids) => post("/api/v1/messages/cancel", {}, { ids }),
  description: "They will not be sent. This cannot be undone.",
};

/**
 * Returns the batch operations that would refuse each of `ids`.
 * @type {(get: Get, ids: string[]) => Promise<Options>}
 */
async function fetchRefusals(get, ids) {
  const refusals = {};
  for (let offset = 0; offset < ids.length && !isOperator(); offset += WHOAMI_IDS_MAX) {
    const { refused } = await get("/api/v1/whoami", { ids: ids.slice(offset, offset + WHOAMI_IDS_MAX).join() });
    Object.assign(refusals, refused);
  }
  return refusals;
}

/** The refusals of the rows on the page. A refresh asks only about the rows that are new or have changed their state. */
let knownRefusals = {};

/**
 * Returns the `buttons` that act on all matches of a list, and the selection of its rows unless no action applies.
 * @param {Get} get
 * @param {Action[]} actions
 * @param {(Schema<"ListedRun"> | Schema<"MessageSummary">)[]} rows
 */
export async function listActions(get, actions, rows, filter) {
  const granted = actions.filter(({ operation }) => can(operation));
  const candidates = rows.filter((row) => granted.some((action) => suits(action, row)));
  const idOf = (row) => targetOf(row).executionId;
  const keyOf = (row) => `${idOf(row)} ${stateOf(row)} ${isHeld(row)}`;
  const fetched = await fetchRefusals(get, candidates.filter((row) => !knownRefusals[keyOf(row)]).map(idOf));
  const refusals = Object.fromEntries(
    candidates.map((row) => [keyOf(row), knownRefusals[keyOf(row)] ?? fetched[idOf(row)] ?? []]),
  );
  knownRefusals = refusals;
  const accepts = (action, row) => suits(action, row) && !refusals[keyOf(row)].includes(action.operation);
  const offered = granted.filter((action) => isOperator() || rows.some((row) => accepts(action, row)));
  const forRows = (selected) =>
    offered.map((action) => applyToRows(action, selected.filter((row) => accepts(action, row))));
  return {
    buttons: offered.map((action) => applyToAll(action, filter)),
    select: offered.length > 0 ? selection(rows, forRows) : null,
  };
}

/** Returns the button that redrives a lane or a destination. A tenant's token gets it for its own destinations. */
export function redriveAll(target) {
  if (ownTenant() && !target.destination.startsWith(`${ownTenant()}.`)) return null;
  return applyToAll(REDRIVE, { ...target, state: "failed" });
}

/**
 * Returns the button that applies `action` to all matches, or null unless the filter selects a suitable state.
 * @param {Action} action
 */
function applyToAll(action, filter) {
  // Only some of the stuck runs are held, so the others are left out of the search's results.
  const needsHeld = action.states.includes(HELD);
  if (needsHeld ? !filter.stuck : !action.states.includes(stateOf(filter))) return null;
  const options = Object.entries(filter).filter(([name, value]) => value && name !== "after");
  return bulkButton(`${action.name} all…`, action, {
    title: `${action.name} all matching ${action.noun}s`,
    command: [`forebay ${action.noun} ${action.name.toLowerCase()}`, ...options.map(flag)].join(" "),
    find: async (progress, signal) => {
      const endpoint = action.noun === "run" ? "/api/v1/runs" : "/api/v1/messages";
      const isTarget = needsHeld ? isHeld : () => true;
      const found = await search(endpoint, Object.fromEntries(options), isTarget, progress, signal);
      const ids = found.map(({ executionId }) => executionId);
      const refusals = await fetchRefusals((path, parameters) => get(path, parameters, signal), ids);
      return found.filter(({ executionId }) => !refusals[executionId]?.includes(action.operation));
    },
  });
}

/**
 * Returns the button that applies `action` to `rows`, or null if there are none.
 * @param {Action} action
 * @param {(Schema<"ListedRun"> | Schema<"MessageSummary">)[]} rows
 */
function applyToRows(action, rows) {
  const targets = rows.map(targetOf);
  if (targets.length === 0) return null;
  const title = `${action.name} ${plural(targets.length, action.noun, `${action.noun}s`)}`;
  return bulkButton(`${title}…`, action, { title, find: () => targets });
}

/** Returns the command-line option for a filter. */
function flag([name, value]) {
  if (name === "stuck") return "--stuck";
  if (name === "source_key") return `--key ${shellQuote(value)} --key-kind source`;
  return `--${name.replace("_", "-")} ${shellQuote(value)}`;
}

/** Returns the status of a run or the state of a message, from a row or a filter. */
const stateOf = (item) => item.status ?? item.state;

const isHeld = (row) => row.waiting?.reason === "uncertain";

const suits = ({ states }, row) => states.includes(stateOf(row)) || (states.includes(HELD) && isHeld(row));

/** @param {Schema<"ListedRun"> | Schema<"MessageSummary">} item */
const targetOf = ({ id, position, ...item }) => ({
  id,
  position,
  executionId: "flow" in item ? item.execution_id : id,
});

/**
 * Returns the scope within which a key has one meaning: a tenant's flow or destination.
 * @param {Schema<"ListedRun"> | Schema<"MessageSummary">} item
 */
const placeOf = (item) => `${item.tenant} ${"flow" in item ? `${item.pack} ${item.flow}` : item.destination}`;

/** @param {string} text @param {Action} action @param {Options} options */
function bulkButton(text, action, { title, command, find }) {
  const { operation, kind, description, submit, noun, verb, fields, isLastFirst, usesExecutions } = action;
  const count = (number) => plural(number, noun, `${noun}s`);
  // Kept across submissions, so that confirming again after an error continues with the failed batch.
  let ids, offset, repeated;
  /** @type {Schema<"BatchResult">["skipped"]} */
  let skipped;
  return actionButton(text, kind, {
    operation,
    title,
    paragraphs: [description],
    fields,
    command: command && fields ? (values) => `${command} --as ${values.as}` : command,
    prepare: async (progress, signal) => {
      // Lists are newest first. Reversing before the stable sort puts the older of two equal positions first.
      const targets = (await find(progress, signal)).toReversed();
      targets.sort((a, b) => a.position - b.position);
      ids = targets.map((target) => (usesExecutions ? target.executionId : target.id));
      if (isLastFirst) ids.reverse();
      offset = repeated = 0;
      skipped = [];
      return `${count(ids.length)} will be ${verb}.`;
    },
    run: async (values, progress) => {
      for (; offset < ids.length; offset += BATCH_IDS_MAX) {
        progress(`${offset} of ${count(ids.length)}…`);
        const result = await submit(ids.slice(offset, offset + BATCH_IDS_MAX), values);
        skipped.push(...result.skipped);
        // The host answers a repeated replay with the one that exists, and does not list it as skipped.
        if ("replays" in result) {
          repeated += /** @type {Schema<"Replays">} */ (result).replays.filter((item) => item.already_replayed).length;
        }
      }
      const [first] = skipped;
      const suffix = first ? ` ${skipped.length} skipped, such as ${first.id}: ${first.error.message}.` : "";
      // The host skips whatever belongs to a cancelled run, so that a bulk action does not undo the cancellation.
      const leftOut = skipped.filter(({ error }) => error.code === "run_cancelled").map(({ id }) => id);
      const names = leftOut.length > 0 ? ` Left out as part of a cancelled run: ${leftOut.join(", ")}.` : "";
      const already = repeated > 0 ? ` ${plural(repeated, "run was", "runs were")} already replayed.` : "";
      return `${count(ids.length - skipped.length - repeated)} ${verb}.${already}${suffix}${names}`;
    },
  });
}

/** Runs a search to its end. @param {"/api/v1/runs" | "/api/v1/messages"} path */
async function search(path, filter, isTarget, progress, signal) {
  // A search by key matches keys of several kinds, such as idempotency keys and ordering keys. The same text can also
  // occur in other tenants and flows. Both checks keep the action from hitting such unrelated matches.
  if (filter.key && !filter.key_kind) {
    throw new Error("The same key can stand for unrelated things. Select the kind of key in the search.");
  }
  const targets = [];
  const places = new Set();
  let after = "";
  do {
    progress(`Searching: ${targets.length} found…`);
    const page = await get(path, { ...filter, after, limit: SEARCH_PAGE_ROWS }, signal);
    for (const item of page.items) places.add(placeOf(item));
    if ((filter.key || filter.source_key) && places.size > 1) {
      throw new Error("The key matches in several places, where it may mean different things. Narrow the search.");
    }
    targets.push(...page.items.filter(isTarget).map(targetOf));
    if (targets.length > TARGETS_MAX) throw new Error("Too many matches. Narrow the search or use the command above.");
    after = page.next ?? "";
  } while (after);
  return targets;
}
