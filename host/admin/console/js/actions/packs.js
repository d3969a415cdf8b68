// Buttons that activate, roll back, deactivate and drain the generations of a pack.
//
// A *generation* is an installed version of a pack. *Draining* one moves its unfinished runs to another, or fails them.
//
// A run that has started has a journal of its steps, such as requests, with their results. To move the run, the host
// executes the new code against that journal. If the new code starts other steps, the recorded ones from the first
// difference on cannot be used, and are carried out again. If one of them is a *write*, a request that has changed
// something at an API, its effect could happen twice, so such a run stays where it is.

import { post } from "../api.js";
import { h } from "../dom.js";
import { plural } from "../format.js";
import { can, isAdmin } from "../session.js";
import { actionButton } from "./common.js";

/** Number of passes after which a drain stops waiting for busy runs. */
const DRAIN_PASSES_MAX = 40;
const DRAIN_PASS_INTERVAL_MS = 500;

// An activation moves only the work that has not started. These are the reasons why the rest stays on the old code.
/** @type {Record<Schema<"StayReason">, string>} */
const STAY_REASONS = {
  started: "already started",
  // An operator has executed the run again, and has chosen its generation then.
  replay: "created by a replay",
  // The parent's code relies on the input and the result of this version.
  child: "started by a parent",
  // A rewind is a loss of the database's latest commits, as after a restore. Until an operator acknowledges having
  // dealt with it, a run from before it may only look unstarted, because the record of its writes may be lost.
  rewind: "from before an unacknowledged rewind",
  incompatible: "with a changed or removed route or flow",
  kept: "kept as you asked",
};

const UNSTARTED_RUNS = {
  name: "unstarted",
  label: "Runs and timers that have not started",
  value: "move",
  options: [
    ["move", "Move them, where that is safe"],
    ["keep", "Keep them on their generations"],
  ],
};

const keepOption = (unstarted) => (unstarted === "keep" ? " --keep-runs" : "");

/**
 * Sets a pack's active generation, and describes the result.
 * @param {string} pack
 * @param {Schema<"Activate">["generation"]} generation
 * @param {string} [unstarted]
 * @param {Pick<Schema<"Activate">, "approve" | "expected_active">} [conditions]
 */
async function activate(pack, generation, unstarted = "move", conditions) {
  const request = { generation, keep_runs: unstarted === "keep", ...conditions };
  const { active, previous, runs, notes } = await post("/api/v1/packs/{pack}/activate", { pack }, request);
  if (active === null) return `Pack ${pack} has no active generation, so its routes are closed.`;
  let text = active === previous ? `${pack}@${active} was already active.` : `${pack}@${active} is active.`;
  if (runs?.moved) text += ` ${plural(runs.moved, "run or timer", "runs and timers")} moved to it.`;
  if (runs?.staying.length) {
    const groups = runs.staying.map((group) => `${group.count} on @${group.generation} ${STAY_REASONS[group.reason]}`);
    text += ` Staying until their generation is drained: ${groups.join(", ")}.`;
  }
  return [text, ...notes.map((note) => `Warning: ${note}.`)].join(" ");
}

/** Shows a statement with all of its keys. @param {Schema<"PackStatement">} statement */
function showStatement({ destination, name, definition: { sql, ...keys } }) {
  const lines = Object.entries(keys).map(([key, value]) => `${key} = ${JSON.stringify(value)}`);
  // An admin approves this text, so it must not deceive. Characters outside ASCII are escaped, because they could be
  // invisible. Each line is its own element, or else the wrapped end of a comment could pass for a condition.
  const inAscii = (line) => line.replace(/[^\t -~]/gu, (character) => `\\u{${character.codePointAt(0).toString(16)}}`);
  const all = [`[statements.${destination}.${name}]`, ...lines, ...sql.split("\n").map((line) => `| ${line}`)];
  return h("code", { class: "statement" }, ...all.map((line) => h("span", {}, inAscii(line))));
}

/** Goes through a generation's runs once. @param {Schema<"Drain">} request */
async function drainPass(pack, request) {
  const total = { drained: 0, held: 0, remaining: 0 };
  /** @type {number | null} */
  let after = null;
  do {
    /** @type {Schema<"DrainReport">} */
    const page = await post("/api/v1/packs/{pack}/drain", { pack }, { ...request, after });
    // `rows` counts the runs and timers that were moved unchanged, or failed. `replayed` counts the runs that were
    // moved and repeat their latest steps, because the new code differs there, but only after their last write.
    total.drained += page.rows + page.replayed;
    // These stay: they could repeat a write, or the new code lacks their flow or fails on their recorded steps.
    total.held += page.would_repeat + page.failing;
    total.remaining = page.remaining;
    after = page.next;
  } while (after !== null);
  return total;
}

/**
 * Returns the button that activates a generation.
 * @param {Schema<"Generation">} generation
 * @param {Schema<"Generation">[]} generations All of the pack's.
 */
export function activateGeneration(generation, generations) {
  // Only an admin may undo the deactivation of a pack.
  const isDeactivated =
    generations.every(({ stage }) => stage !== "active") && generations.some(({ activated_at }) => activated_at);
  if (isDeactivated && !isAdmin()) return null;
  const name = `${generation.pack}@${generation.generation}`;
  // A pack's SQL runs with the database login of a destination, so an admin must approve it before the activation. The
  // digest ties the approval to exactly the statements that the dialog shows.
  const { unapproved } = generation;
  if (unapproved && !can("activate_pack.approve")) return null;
  const approveOption = unapproved ? ` --approve ${unapproved.digest}` : "";
  const approval = unapproved
    ? [
        "This approves these SQL statements, which run with the login of their destination:",
        ...unapproved.statements.map(showStatement),
      ]
    : [];
  return actionButton(unapproved ? "Approve and activate…" : "Activate…", "primary", {
    operation: "activate_pack",
    title: `Activate ${name}`,
    paragraphs: [
      "The generation is loaded first, and nothing changes if that fails. New events will use it. Runs that have started finish on their own generation.",
      ...approval,
    ],
    fields: [UNSTARTED_RUNS],
    command: ({ unstarted }) => `forebay pack activate ${name}${keepOption(unstarted)}${approveOption}`,
    run: ({ unstarted }) =>
      activate(generation.pack, generation.generation, unstarted, { approve: unapproved?.digest }),
  });
}

/**
 * Returns the button that rolls back to the earlier generation that was active most recently, or null if there is none.
 * @param {Schema<"Generation">} active
 * @param {Schema<"Generation">[]} generations All of the pack's, newest first.
 */
export function rollbackPack({ pack, generation: from }, generations) {
  // This is the host's rule for `previous`. The dialog sends the number that it shows instead of that keyword.
  const earlier = generations.filter(({ generation, activated_at }) => generation < from && activated_at);
  const [target] = earlier.toSorted((a, b) => Date.parse(b.activated_at ?? "") - Date.parse(a.activated_at ?? ""));
  if (!target) return null;
  const name = `${pack}@${target.generation}`;
  return actionButton("Roll back…", "danger", {
    operation: "activate_pack",
    title: `Roll back ${pack}@${from} to ${name}`,
    paragraphs: [
      "Reactivates the earlier generation that was active most recently. Runs that have started finish on their own generation.",
    ],
    fields: [UNSTARTED_RUNS],
    command: ({ unstarted }) => `forebay pack activate ${name} --expected-active ${from}${keepOption(unstarted)}`,
    run: ({ unstarted }) => activate(pack, target.generation, unstarted, { expected_active: from }),
  });
}

/** Returns the button that deactivates a pack. */
export function deactivatePack(pack) {
  if (!isAdmin()) return null;
  return actionButton("Deactivate…", "danger", {
    operation: "activate_pack",
    title: `Deactivate pack ${pack}`,
    paragraphs: [
      "Closes the pack's routes. Webhooks will receive 404, which most providers do not retry. Existing events are still processed. Activate a generation to reopen the routes.",
    ],
    command: `forebay pack activate ${pack}@none`,
    run: () => activate(pack, "none"),
  });
}

/**
 * Returns the button that moves or fails a generation's unfinished work.
 * @param {Schema<"Generation">} generation
 * @param {Schema<"Generation">[]} generations All of the pack's.
 */
export function drainGeneration(generation, generations) {
  const name = `${generation.pack}@${generation.generation}`;
  const others = generations.filter((other) => other.generation !== generation.generation);
  // Only the active generation is a safe default. A newer one may have been rolled back, or never been tried.
  const active = others.find(({ stage }) => stage === "active");
  return actionButton("Drain…", "danger", {
    operation: "drain_pack",
    title: `Drain ${name}`,
    paragraphs: [
      "Moves unfinished work to another generation, or marks it as failed. A run stays if it could repeat a write there. A drain cannot be undone, but failed runs can be replayed.",
    ],
    fields: [
      {
        name: "target",
        label: "Unfinished work",
        value: active?.generation,
        required: true,
        options: [
          ...(active ? [] : [["", "Select…"]]),
          ...others.map((other) => [other.generation, `Move to ${other.pack}@${other.generation} (${other.stage})`]),
          ["fail", "Mark as failed"],
        ],
      },
      {
        name: "changed",
        label: "A request with other headers, query, body or API version",
        value: "different",
        options: [
          ["different", "Is a different request"],
          ["same", "Is the same, and keeps its recorded result"],
        ],
      },
    ],
    command: ({ target, changed }) => {
      if (target === "fail") return `forebay pack drain ${name} --fail`;
      return `forebay pack drain ${name} --to ${target || "M"}${changed === "same" ? " --same-writes" : ""}`;
    },
    run: async ({ target, changed }) => {
      const fail = target === "fail";
      const to = fail ? undefined : Number(target);
      // With `same_writes`, a request that differs from the recorded one only in its headers, query, body or API
      // version keeps the recorded result, and is not sent again. That is safe only if the two mean the same, as after
      // an update of a client library, and the new code can read the responses of the old API version.
      const request = { generation: generation.generation, to, fail, same_writes: changed === "same" };
      let pass = await drainPass(generation.pack, request);
      let drained = pass.drained;
      // `held` counts the runs that cannot be moved. The others that remain were busy, so another pass may get them.
      for (let count = 1; pass.remaining > pass.held && count < DRAIN_PASSES_MAX; count++) {
        await new Promise((resolve) => setTimeout(resolve, DRAIN_PASS_INTERVAL_MS));
        pass = await drainPass(generation.pack, request);
        drained += pass.drained;
      }
      let text = `${plural(drained, "run was", "runs were")} drained; ${pass.remaining} remaining on ${name}.`;
      if (pass.held) text += ` ${pass.held} could repeat a write or fail there: run the command to see why.`;
      if (pass.remaining > pass.held) text += " Some are still busy: drain again.";
      return text;
    },
  });
}
