// Helpers shared by all *actions*: the buttons that open a dialog, which then sends a change to the admin API.

import { badge, button } from "../components.js";
import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { can } from "../session.js";

const BUTTON_CLASSES = { primary: "plain", danger: "danger-muted", create: "primary" };

/**
 * Returns a button that opens a confirmation dialog, or null if the token may not call `operation` in `tenant`.
 * `kind` is `primary`, `danger` or `create`. The other `options` are passed to `confirm`.
 */
export function actionButton(text, kind, { operation, tenant = "", ...options }) {
  if (!can(operation, tenant)) return null;
  return button(text, BUTTON_CLASSES[kind], () =>
    confirm({ label: text.replace("…", ""), kind: kind === "danger" ? kind : "primary", ...options }),
  );
}

/** Returns the result of `save(changed)`, unless `changed` is empty. Even an empty change would make a new version. */
export const saveIfChanged = (changed, save) => (Object.keys(changed).length ? save(changed) : "Nothing was changed.");

/** Renders "<subject> is <state>." with the state as a badge. */
export const stateMessage = (subject, state) => h("p", null, subject, " is ", badge(state), ".");

/** Throws the error of a batch that consisted of one ID, if that was skipped. @param {Schema<"BatchResult">} result */
export function checkApplied({ skipped }) {
  if (skipped.length > 0) throw new Error(skipped[0].error.message);
}

/** Quotes a command-line argument for a POSIX shell, if necessary. */
export const shellQuote = (text) => (/^[\w.:/=,-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);
