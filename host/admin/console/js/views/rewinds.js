// The overview's banners for rewinds and for the hold.
//
// A *rewind* is the loss of the database's latest commits, as after a restore. The *hold* stops the work that it has
// brought back, or all work, until an operator releases it.

import { actionButton } from "../actions/common.js";
import { send } from "../api.js";
import { banner, link } from "../components.js";
import { h } from "../dom.js";
import { plural } from "../format.js";

/** @param {Schema<"Rewinds">} rewinds */
export function rewindBanners({ held, restored, tokens_suspended, items }) {
  // A rewind is reported until an operator acknowledges having had the lost webhooks and messages resent.
  const open = items.filter((rewind) => !rewind.acknowledged);
  return [...open.map(rewindBanner), held || restored ? holdBanner(held) : null, tokens_suspended ? tokensBanner() : null];
}

/** @param {Schema<"Rewind">} rewind */
function rewindBanner({ number, since, until, noticed_at, runs }) {
  const text =
    ` What it accepted from ${since} to ${until} may be lost. First check at your APIs which writes were made then, ` +
    "because what is resent makes them again, even the unsafe ones. Then have that interval resent, and check the ";
  const active = `${plural(runs, "run that was", "runs that were")} active`;
  return warning(
    "The database went back in time.",
    [text, link(active, "/runs", { active_since: since, until: noticed_at }), "."],
    actionButton("Acknowledge…", "primary", {
      operation: "update_rewinds",
      title: `Acknowledge rewind ${number}`,
      paragraphs: ["The interval is no longer reported. Do this once everything in it has been resent."],
      command: `forebay rewind --acknowledge ${number}`,
      run: async () => {
        await send("PATCH", "/api/v1/rewinds", {}, { acknowledge: number });
        return "The rewind is acknowledged.";
      },
    }),
  );
}

/** The database may have forgotten that work was done, so the hold lets an operator cancel it before it repeats. */
function holdBanner(isAllHeld) {
  const lead = isAllHeld ? " Webhooks are still accepted. Cancel the " : " New work goes on. Cancel the ";
  return warning(
    isAllHeld ? "Delivery and flows are held." : "The work from before the rewind is held.",
    [lead, link("runs", "/runs", { stuck: true }), " and ", link("messages", "/messages"), " that must not repeat."],
    actionButton("Release…", "primary", {
      operation: "update_rewinds",
      title: "Release delivery and flows",
      paragraphs: [
        "All hosts continue their runs and send their pending messages, including those sent before.",
        "After a rewind, runs make the writes of the lost interval again, even those that are not safe to repeat.",
      ],
      command: "forebay rewind --release",
      run: async () => {
        await send("PATCH", "/api/v1/rewinds", {}, { held: false });
        return "Delivery and flows continue.";
      },
    }),
  );
}

function tokensBanner() {
  return warning(
    "The API tokens from before the rewind are suspended.",
    [" It may have brought back ", link("tokens", "/tokens"), " that you had revoked."],
    actionButton("Resume…", "primary", {
      operation: "update_rewinds",
      title: "Resume API tokens",
      paragraphs: ["Every listed token works again. First revoke those that you had revoked in the lost interval."],
      command: "forebay rewind --resume-tokens",
      run: async () => {
        await send("PATCH", "/api/v1/rewinds", {}, { resume_tokens: true });
        return "API tokens work again.";
      },
    }),
  );
}

function warning(title, text, action) {
  return banner("warn", h("p", null, h("strong", null, title), text), action);
}
