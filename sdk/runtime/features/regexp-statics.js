// `RegExp.$1` and the other legacy properties that describe the latest match. The engine lacks them.

import { install } from "../install.js";

const execute = RegExp.prototype.exec;
let latest = Object.assign([""], { index: 0, input: "" });

// All other methods that match call this one.
function exec(text) {
  const match = execute.call(this, text);
  latest = match ?? latest;
  return match;
}
install({ exec }, RegExp.prototype);

const define = (name, get) => Object.defineProperty(RegExp, name, { get, configurable: true });

for (let group = 1; group <= 9; group++) define(`$${group}`, () => latest[group] ?? "");
define("lastMatch", () => latest[0]);
define("lastParen", () => (latest.length > 1 && latest.at(-1)) || "");
define("leftContext", () => latest.input.slice(0, latest.index));
define("rightContext", () => latest.input.slice(latest.index + latest[0].length));
