// Pack and generation actions.

import { post } from "../api.js";
import { plural } from "../format.js";
import { actionButton } from "./common.js";

/** Sets a pack's active generation, and describes the result. @param {Schema<"Activate">["generation"]} generation */
async function activate(pack, generation) {
  const { active, previous } = await post("/api/v1/packs/{pack}/activate", { pack }, { generation });
  if (active === null) return `Pack ${pack} has no active generation, so its routes are closed.`;
  return active === previous ? `${pack}@${active} was already active.` : `${pack}@${active} is active.`;
}

/** Returns the button that activates a generation. @param {Schema<"Generation">} generation */
export function activateGeneration(generation) {
  const name = `${generation.pack}@${generation.generation}`;
  return actionButton("Activate…", "primary", {
    operation: "activate_pack",
    title: `Activate ${name}`,
    paragraphs: [
      "The generation is loaded first, and nothing changes if that fails. New events will use it. Existing events finish on the generation that admitted them.",
    ],
    command: `forebay pack activate ${name}`,
    run: () => activate(generation.pack, generation.generation),
  });
}

/** Returns the button that rolls back to the newest earlier generation that has been active. */
export function rollbackPack(pack) {
  return actionButton("Roll back…", "danger", {
    operation: "activate_pack",
    title: `Roll back pack ${pack}`,
    paragraphs: [
      "Reactivates the newest earlier generation that has been active. Existing events finish on the generation that admitted them.",
    ],
    command: `forebay pack activate ${pack}@previous`,
    run: () => activate(pack, "previous"),
  });
}

/** Returns the button that deactivates a pack. */
export function deactivatePack(pack) {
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
 */
export function drainGeneration(generation, otherGenerations) {
  const name = `${generation.pack}@${generation.generation}`;
  return actionButton("Drain…", "danger", {
    operation: "drain_pack",
    title: `Drain ${name}`,
    paragraphs: [
      "Moves unfinished work to another generation that declares the same routes, or marks it as failed. Running work is unaffected. That cannot be undone, but failed runs can be replayed.",
    ],
    fields: [
      {
        name: "target",
        label: "Unfinished work",
        value: otherGenerations.length ? String(otherGenerations[0]) : "fail",
        options: [
          ...otherGenerations.map((number) => [String(number), `Move to ${generation.pack}@${number}`]),
          ["fail", "Mark as failed"],
        ],
      },
    ],
    command: ({ target }) => `forebay pack drain ${name} ${target === "fail" ? "--fail" : `--to ${target}`}`,
    run: async ({ target }) => {
      const fail = target === "fail";
      const request = { generation: generation.generation, to: fail ? undefined : Number(target), fail };
      let [drained, held, remaining] = [0, 0, 0];
      /** @type {number | null} */
      let after = null;
      do {
        /** @type {Schema<"DrainReport">} */
        const page = await post("/api/v1/packs/{pack}/drain", { pack: generation.pack }, { ...request, after });
        drained += page.rows + page.replayed;
        held += page.would_repeat + page.failing;
        [remaining, after] = [page.remaining, page.next];
      } while (after !== null);
      const hint = held ? ` ${held} could repeat a write or fail there: run the command to see why.` : "";
      return `${plural(drained, "run was", "runs were")} drained; ${remaining} remaining on ${name}.${hint}`;
    },
  });
}
