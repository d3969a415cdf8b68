// `node:events` for packs: the `events` package, and the functions that Node.js has gained since it was written.

const EventEmitter = require("events/");

const abortError = require("./abort-error.cjs");

/** Calls `listener` with the arguments of each event, and returns a function that stops that. */
function listen(source, name, listener) {
  if (typeof source.on === "function") {
    source.on(name, listener);
    return () => source.removeListener(name, listener);
  }
  source.addEventListener(name, listener);
  return () => source.removeEventListener(name, listener);
}

/** Listens to an event, and to what ends the wait for it. */
function subscribe(source, name, signal, onEvent, onError) {
  if (signal?.aborted) throw abortError(signal);
  const stops = [listen(source, name, (...args) => onEvent(args))];
  if (name !== "error" && typeof source.on === "function") stops.push(listen(source, "error", onError));
  if (signal) stops.push(listen(signal, "abort", () => onError(abortError(signal))));
  return () => stops.forEach((stop) => stop());
}

function once(source, name, { signal } = {}) {
  return new Promise((resolve, reject) => {
    const stopAnd = (settle) => (result) => {
      stop();
      settle(result);
    };
    const stop = subscribe(source, name, signal, stopAnd(resolve), stopAnd(reject));
  });
}

function on(source, name, { signal, close = [] } = {}) {
  const queue = [];
  let wake;
  const enqueue = (entry) => {
    queue.push(entry);
    wake?.();
  };
  const stops = [
    subscribe(
      source,
      name,
      signal,
      (args) => enqueue({ args }),
      (error) => enqueue({ error }),
    ),
    ...close.map((closing) => listen(source, closing, () => enqueue({}))),
  ];
  return (async function* () {
    try {
      for (;;) {
        if (queue.length === 0) await new Promise((resolve) => (wake = resolve));
        const entry = queue.shift();
        if ("error" in entry) throw entry.error;
        if (!entry.args) return;
        yield entry.args;
      }
    } finally {
      for (const stop of stops) stop();
    }
  })();
}

module.exports = Object.assign(EventEmitter, {
  on,
  once,
  getEventListeners: (emitter, name) => emitter.listeners(name),
  setMaxListeners(limit, ...sources) {
    if (sources.length === 0) EventEmitter.defaultMaxListeners = limit;
    for (const source of sources) source.setMaxListeners?.(limit);
  },
});
