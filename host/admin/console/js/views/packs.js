// The page of packs: their generations (installed versions), and the unfinished work of each.

import { activateGeneration, deactivatePack, drainGeneration, rollbackPack } from "../actions/packs.js";
import { badge, emptyState, heading, hint, link, notice, rowActions, table, time } from "../components.js";
import { h } from "../dom.js";
import { bytes, count, generation as generationName } from "../format.js";
import { canOpen } from "../navigation.js";

/** @param {View} view */
export async function packs({ get }) {
  const { items } = await get("/api/v1/packs");
  const names = [...new Set(items.map((generation) => generation.pack))].sort();
  return [
    heading("Packs", {
      description: "Installed connectors and their generations. New events use the active generation.",
    }),
    names.length ? null : emptyState("No packs are installed. Run “forebay pack install FILE --activate”."),
    names.map((name) =>
      pack(
        name,
        items.filter((generation) => generation.pack === name),
      ),
    ),
  ];
}

/** @param {string} name @param {Schema<"Generation">[]} generations */
function pack(name, generations) {
  const active = generations.find((generation) => generation.stage === "active");
  const actions = active ? [rollbackPack(active, generations), deactivatePack(name)] : [];
  return h(
    "section",
    { class: "panel", "data-key": `pack ${name}` },
    h(
      "div",
      { class: "panel-head" },
      h("h2", null, name),
      canOpen("/operations") && link("Queue", "/operations", { pack: name }),
      canOpen("/runs") && link("Runs", "/runs", { pack: name }),
      h("div", { class: "actions" }, actions),
    ),
    active ? null : notice("bad", "This pack has no active generation, so its routes return 404."),
    table(
      `Generations of ${name}`,
      columns(generations),
      generations,
      (generation) => String(generation.generation),
      "",
    ),
    active?.unapproved
      ? notice("bad", "The active generation has SQL statements that are not approved. Their calls wait.")
      : null,
    active ? statementTable(active) : null,
  );
}

/** @param {Schema<"Generation">} generation */
function statementTable(generation) {
  const statements = generation.destinations.flatMap(({ name: destination, statements }) =>
    Object.entries(statements).map(([name, definition]) => ({ destination, name, definition })),
  );
  if (!statements.length) return null;
  /** @type {Columns<"PackStatement">} */
  const columns = [
    ["Statement", ({ name }) => name, "name primary"],
    ["Destination", ({ destination }) => link(destination, `/destinations/${destination}`), "name"],
    ["SQL", ({ definition }) => h("code", { class: "sql" }, definition.sql), "wide"],
    // These parameters identify an effect that must happen only once, such as a payment by its ID.
    ["Business key", ({ definition: { key, key_scope } }) => key && `${key_scope}: ${key.join(", ")}`, "name"],
  ];
  const key = ({ destination, name }) => `${destination}.${name}`;
  return table(`Statements of ${generationName(generation)}`, columns, statements, key, "");
}

/** @type {(generations: Schema<"Generation">[]) => Columns<"Generation">} */
function columns(generations) {
  /** @param {Schema<"Generation">} generation */
  const actions = (generation) => [
    // SQL statements need an admin's approval, which is given by activating, even if the generation is active.
    generation.stage === "active" && !generation.unapproved ? null : activateGeneration(generation, generations),
    // Runs that have started stay on their generation. Draining moves them to another one, or fails them.
    generation.unfinished_runs + generation.pending_timers > 0 && generation.stage !== "active"
      ? drainGeneration(generation, generations)
      : null,
  ];
  return [
    ["Generation", (generation) => [generationName(generation), hint(generation.version)], "name primary"],
    ["Stage", (generation) => badge(generation.stage), "fit"],
    ["Unfinished", (generation) => count(generation.unfinished_runs), "number"],
    ["Timers", (generation) => count(generation.pending_timers), "number"],
    [
      "SHA-256, size",
      ({ sha256, component_bytes: size }) => [h("code", { title: sha256 }, sha256.slice(0, 12)), hint(bytes(size))],
      "fit optional",
    ],
    ["Installed", (generation) => time(generation.installed_at), "fit"],
    ["Activated", (generation) => time(generation.activated_at), "fit"],
    rowActions(actions),
  ];
}
