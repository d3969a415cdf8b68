// Stands in for the parts of Node.js that a pack does not have. Importing them succeeds, and using them throws.
//
// The other files here wrap their exports with it. ../node-modules.js also uses it for the modules that have no file.

/** Properties that bundlers, promises and serializers probe for. */
const PROBED = ["__esModule", "default", "then", "toJSON"];

/** Returns an object whose unknown properties are functions that throw. So does reading a constant. */
function withUnknown(target, path, remedy) {
  return new Proxy(target, {
    get(target, key, receiver) {
      if (key === Symbol.toPrimitive && typeof target === "function") fail(path, remedy);
      if (typeof key === "symbol" || key in target || PROBED.includes(key)) return Reflect.get(target, key, receiver);
      if (/^[A-Z\d_]+$/.test(key)) fail(`${path}.${key}`, remedy);
      // Not an arrow function, because classes may extend it.
      function unavailable() {
        fail(`${path}.${key}`, remedy);
      }
      return withUnknown(unavailable, `${path}.${key}`, remedy);
    },
  });
}

function fail(path, remedy) {
  throw new Error(`${path} is not available in a pack: ${remedy}`);
}

/** Returns the exports of a module that has only the `supported` members. */
module.exports = (name, supported, remedy = "use a package that runs in browsers") =>
  Object.setPrototypeOf(supported, withUnknown({}, `node:${name}`, remedy));
