// Lets packages recognize `async` functions, which the build has turned into ordinary ones. See promise.js.

const LOWERED = /^[^{]*(?:=>|\{\s*return) __async\(/;

const isAsync = (value) => typeof value === "function" && LOWERED.test(Function.prototype.toString.call(value));

function AsyncFunction() {
  throw new EvalError("a pack cannot compile `async` functions at run time");
}
Object.defineProperty(AsyncFunction, Symbol.hasInstance, { value: isAsync });

for (const [key, ifAsync, otherwise] of [
  ["constructor", AsyncFunction, Function],
  [Symbol.toStringTag, "AsyncFunction", undefined],
]) {
  Object.defineProperty(Function.prototype, key, {
    get() {
      return isAsync(this) ? ifAsync : otherwise;
    },
    set(value) {
      Object.defineProperty(this, key, { value, writable: true, enumerable: true, configurable: true });
    },
    configurable: true,
  });
}
