// Runs a generated program. This module is the same in the pack and in Node.js.

const AsyncFunction = (async () => {}).constructor;

/** The build includes only the globals that a pack mentions. */
const globals = () => ({ fetch, setTimeout, setInterval, clearTimeout, AbortSignal });

/** Engines word their own errors differently, so only the name of those counts. */
export const describe = (value) => (value instanceof Error && value.name !== "Error" ? value.name : `${value}`);

/**
 * Returns the promise of the program `source`, whose requests go to `url`.
 *
 * A *turn* is a response or a timer, with the promise callbacks that it causes. Turns count from 1, and those in
 * `probes` send an extra request, which tells the server that they have happened.
 */
export function execute({ source, url, probes }, platform = globals()) {
  const { fetch, setTimeout, setInterval, clearTimeout, AbortSignal } = platform;
  const notes = [];
  let requests = 0;
  let turns = 0;

  function beginTurn() {
    turns++;
    if (probes?.includes(turns)) void fetch(`${url}/probe-${turns}`).then((response) => response.text());
  }

  /** The server answers with `status` after `ms`. What is sent depends on everything that the program has noted. */
  async function request(method, ms, { status = 200, signal } = {}) {
    const target = `${url}/${requests++}?ms=${ms}&status=${status}&notes=${notes.length}`;
    const response = await fetch(target, { method, signal, body: method === "GET" ? undefined : `after ${notes}` });
    const text = await response.text();
    beginTurn();
    if (!response.ok) throw new Error(text);
    return text;
  }

  const asTurn = (callback) => () => {
    beginTurn();
    callback();
  };

  function timeout(ms) {
    const signal = AbortSignal.timeout(ms);
    // A pack treats a signal without listeners differently, so this one is added only where it is needed.
    if (probes) signal.addEventListener("abort", beginTurn);
    return signal;
  }

  const scope = {
    notes,
    note: (value) => void notes.push(describe(value)),
    read: (ms, options) => request("GET", ms, options),
    write: (ms, options) => request("POST", ms, options),
    sleep: (ms) => new Promise((resolve) => setTimeout(asTurn(() => resolve(`slept ${ms}`)), ms)),
    setTimeout: (callback, ms) => setTimeout(asTurn(callback), ms),
    setInterval: (callback, ms) => setInterval(asTurn(callback), ms),
    clearTimeout,
    AbortController,
    AbortSignal: { timeout, any: (signals) => AbortSignal.any(signals) },
  };
  return new AsyncFunction(...Object.keys(scope), source)(...Object.values(scope));
}
