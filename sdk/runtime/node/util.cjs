// `node:util` for packs. `inspect` and `format` are Node's own code, from node-inspect-extracted.

// The package copies the methods of this global while it loads.
globalThis.Atomics = {};
const { format, formatWithOptions, inspect, stripVTControlCharacters } = require("node-inspect-extracted");
delete globalThis.Atomics;

function promisify(original) {
  if (typeof original !== "function") throw new TypeError("only a function can be promisified");
  if (original[promisify.custom]) return original[promisify.custom];
  return function (...args) {
    return new Promise((resolve, reject) => {
      original.call(this, ...args, (error, value) => (error ? reject(error) : resolve(value)));
    });
  };
}
promisify.custom = Symbol.for("nodejs.util.promisify.custom");

function callbackify(original) {
  return function (...args) {
    const callback = args.pop().bind(this);
    original.apply(this, args).then(
      (value) => process.nextTick(callback, null, value),
      (error) => process.nextTick(callback, error || new Error("Promise was rejected with falsy value")),
    );
  };
}

function inherits(child, parent) {
  Object.defineProperty(child, "super_", { value: parent, writable: true, configurable: true });
  Object.setPrototypeOf(child.prototype, parent.prototype);
}

module.exports = require("./unsupported.cjs")("util", {
  TextDecoder,
  TextEncoder,
  callbackify,
  debuglog: () => Object.assign(() => {}, { enabled: false }),
  deprecate: (deprecated) => deprecated,
  format,
  formatWithOptions,
  inherits,
  inspect,
  isArray: Array.isArray,
  isDeepStrictEqual: require("./deep-equal.cjs"),
  promisify,
  stripVTControlCharacters,
  toUSVString: (text) => `${text}`.toWellFormed(),
  types: require("./util/types.cjs"),
});
