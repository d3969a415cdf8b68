// The parts of `process` that portable packages use.
//
// It has no `versions.node` and no string tag, because packages that see those use Node's sockets instead of `fetch`.

import { install } from "../install.js";
import { afterJobs } from "../jobs.js";

function hrtime([startSeconds, startNanoseconds] = [0, 0]) {
  const millis = Date.now() - startSeconds * 1000 - startNanoseconds / 1e6;
  return [Math.floor(millis / 1000), (millis % 1000) * 1e6];
}
hrtime.bigint = () => BigInt(Date.now()) * 1_000_000n;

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
  nextTick: (callback, ...args) => afterJobs(() => callback(...args)),
  emitWarning: (warning) => console.warn(warning),
};

// A pack gets no signals and does not exit, so there is nothing to listen to.
for (const name of ["on", "once", "off", "addListener", "removeListener"]) process[name] = () => process;

install({ process });
