// Modal dialogs that confirm an action and show its result.
//
// Actions call `confirm`, usually through `actionButton` in actions/common.js. Views call `inspect` to show details.

import { pointToFields } from "./advice.js";
import { ApiError } from "./api.js";
import { h } from "./dom.js";
import { readFields, renderFields } from "./fields.js";

let onComplete = () => {};

/** Registers a callback to run when a dialog closes after an action that has succeeded or met a conflict. */
export function onActionComplete(callback) {
  onComplete = callback;
}

/**
 * Opens a confirmation dialog and runs the action on submit.
 *
 * - `title`, `paragraphs`: describe the action and its consequences.
 * - `command`: the equivalent CLI command, as a string or a function of the field values.
 * - `fields`: the inputs (see fields.js).
 * - `returnTo`: the view to open afterwards, if the action deletes the current one.
 * - `label`, `kind`: text and style of the submit button.
 * - `prepare(progress, signal)`: runs when the dialog opens, and returns a summary to show before the action can be
 *   confirmed. `signal` aborts when the dialog closes.
 * - `run(values, progress)`: performs the action and returns the text or node to display.
 * @param {Options} options
 */
export function confirm({
  title,
  paragraphs = [],
  command,
  fields = [],
  label,
  kind = "primary",
  returnTo,
  prepare,
  run,
}) {
  const outcome = h("div", { class: "outcome", role: "status", "aria-live": "polite" });
  const cancel = h("button", { type: "button", onclick: () => dialog.close() }, "Back");
  const submitButton = h("button", { type: "submit", class: kind }, label);
  const commandElement = typeof command === "function" ? h("code", null) : h("code", null, command);
  const values = () => readFields(form, fields);
  const update = () => {
    const current = values();
    if (typeof command === "function") commandElement.textContent = command(current);
  };
  const progress = (text) => outcome.replaceChildren(h("p", { class: "progress" }, text));
  const closed = new AbortController();
  let isBusy = false;
  let isDone = false;
  let isStale = false;
  const submit = async (event) => {
    event.preventDefault();
    if (isBusy) return;
    isBusy = submitButton.disabled = cancel.disabled = true;
    progress("Working…");
    try {
      const result = await run(values(), progress);
      isDone = true;
      if (returnTo) location.hash = returnTo;
      outcome.replaceChildren(h("div", { class: "notice tone-good" }, result));
      submitButton.remove();
      cancel.textContent = "Close";
      for (const field of form.querySelectorAll(".field, :scope > details")) field.remove();
    } catch (error) {
      if (!(error instanceof ApiError)) console.error(error);
      isStale ||= error.status === 409;
      // The error may have made another field apply.
      update();
      const shown = fields.filter(({ name }) => name in values());
      const message = pointToFields(error.message, shown);
      if (message !== error.message) form.querySelector(":scope > details")?.setAttribute("open", "");
      outcome.replaceChildren(errorNotice(error, message));
    }
    isBusy = submitButton.disabled = cancel.disabled = false;
    (isDone ? cancel : submitButton).focus();
  };
  const form = h(
    "form",
    { onsubmit: submit, oninput: update, onchange: update },
    h("h2", { id: "dialog-title", tabindex: "-1" }, title),
    paragraphs.map((text) => h("p", null, text)),
    renderFields(fields),
    command ? h("p", { class: "command" }, h("span", null, "Equivalent command"), commandElement) : null,
    outcome,
    h("div", { class: "buttons" }, cancel, submitButton),
  );
  // The dialog outlasts navigation while its request runs, and also its own jump to `returnTo`, so that the user can
  // still read the result.
  const dialog = openDialog(form, () => isBusy || (isDone && location.hash === `#${returnTo}`));
  dialog.addEventListener("cancel", (event) => {
    if (isBusy) event.preventDefault();
  });
  // Browsers let a page prevent only the first of several `cancel` events, so the Escape key is blocked too.
  const blockEscape = (event) => isBusy && event.key === "Escape" && event.preventDefault();
  window.addEventListener("keydown", blockEscape, { signal: closed.signal });
  dialog.addEventListener("close", () => {
    closed.abort();
    if (isDone || isStale) onComplete();
  });
  update();
  (form.querySelector("input, select, textarea") ?? cancel).focus();
  // If focusing that element has scrolled a long dialog, go back to its top, so that the user sees what is to be
  // approved.
  if (dialog.scrollTop > 0) form.querySelector("h2").focus();
  if (!prepare) return;
  submitButton.disabled = true;
  prepare(progress, closed.signal).then(
    (summary) => {
      outcome.replaceChildren(h("p", null, h("strong", null, summary)));
      submitButton.disabled = false;
    },
    (error) => outcome.replaceChildren(errorNotice(error)),
  );
}

/** Opens a read-only dialog with the content that `load` resolves to. */
export async function inspect(title, load) {
  const content = h("div", { class: "outcome" }, "Loading…");
  const close = h("div", { class: "buttons" }, h("button", { type: "button", onclick: () => dialog.close() }, "Close"));
  const dialog = openDialog(h("div", null, h("h2", { id: "dialog-title" }, title), content, close));
  content.replaceWith(h("div", { class: "outcome" }, await load().catch(errorNotice)));
}

/** Opens a modal dialog in place of any other. Navigation closes it, unless `mustStay()` returns true. */
function openDialog(content, mustStay = () => false) {
  document.querySelector("dialog[open]")?.close();
  const dialog = h("dialog", { "aria-labelledby": "dialog-title" }, content);
  const onNavigation = () => mustStay() || dialog.close();
  window.addEventListener("hashchange", onNavigation);
  dialog.addEventListener("close", () => {
    window.removeEventListener("hashchange", onNavigation);
    dialog.remove();
  });
  dialog.addEventListener("click", ignoreDoubleClick, { capture: true });
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** Stops the second click of a double click from pressing a button that has just appeared under the pointer. */
function ignoreDoubleClick(event) {
  if (event.detail < 2 || !event.target.matches("button")) return;
  event.preventDefault();
  event.stopPropagation();
}

/** Renders a failed action with the server's error message. */
function errorNotice(error, message = error.message) {
  const status = error instanceof ApiError && error.status ? ` (${error.status} ${error.code})` : "";
  return h(
    "div",
    { class: "notice tone-bad", role: "alert" },
    h("strong", null, `Request failed${status}`),
    h("p", null, message),
    error.details,
  );
}
