// The parts of `process` that portable packages use.
//
// It has no `versions.node` and no string tag, because packages that see those use Node's sockets instead of `fetch`.

import { console } from "../console.js";
import { install } from "../install.js";
import { afterJobs } from "../jobs.js";
import { decodeUtf8 } from "../utf8.js";

function hrtime([startSeconds, startNanoseconds] = [0, 0]) {
  const millis = Date.now() - startSeconds * 1000 - startNanoseconds / 1e6;
  return [Math.floor(millis / 1000), (millis % 1000) * 1e6];
}
hrtime.bigint = () => BigInt(Date.now()) * 1_000_000n;

/** Returns as much of a stream as loggers use. Each write becomes an entry of the run's log. */
function output(level) {
  const write = (chunk, ...rest) => {
    console[level]((ArrayBuffer.isView(chunk) ? decodeUtf8(chunk) : String(chunk)).replace(/\n$/, ""));
    if (typeof rest.at(-1) === "function") afterJobs(rest.at(-1));
    return true;
  };
  return { write, isTTY: false };
}

export const process = {
  env: { NODE_ENV: "production" },
  argv: [],
  version: "",
  versions: {},
  arch: "wasm32",
  platform: "forebay",
  title: "forebay",
  cwd: () => "/",
  hrtime,
  stdout: output("info"),
  stderr: output("warn"),
  nextTick: (callback, ...args) => afterJobs(() => callback(...args)),
  emitWarning: (warning) => console.warn(warning),
};

// A pack gets no signals and does not exit, so there is nothing to listen to.
for (const name of ["on", "once", "off", "addListener", "removeListener"]) process[name] = () => process;

install({ process });
