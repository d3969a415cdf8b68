// Rewrites the host's advice, which names options and commands, to name the controls that are on the screen instead.

/** Matches an option as the host's errors name it: "pass `from_step` (--from-step)" or "pending=wait (--pending wait)". */
const OPTION = /(pass )?(?:`\w+`|\w+=\w+) \(--([\w-]+)[^)]*\)/g;

/** Matches a command about one message, which ends the advice. */
const MESSAGE_COMMAND = /(?:run:? )?`?forebay message (\w+) .*$/;

/**
 * Replaces the options that `fields` set with their labels. A field's `standsFor` has the values with which it sets
 * further options.
 */
export function pointToFields(text, fields) {
  return text.replace(OPTION, (whole, verb, flag) => {
    const option = flag.replaceAll("-", "_");
    const field = fields.find(({ name, standsFor = {} }) => name === option || option in standsFor);
    if (!field) return whole;
    return `${verb ? "set " : ""}“${field.label}”${field.name === option ? "" : ` to ${field.standsFor[option]}`}`;
  });
}

/** Replaces a command with the label of its button, if `buttons` has one under the name of that command. */
export function pointToButtons(text, buttons) {
  return text.replace(MESSAGE_COMMAND, (whole, name) => (buttons[name] ? `use “${buttons[name].textContent}”.` : whole));
}
