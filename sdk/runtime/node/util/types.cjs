// `node:util/types` for packs. Most checks go by the value's string tag.

const tagOf = (value) => Object.prototype.toString.call(value).slice("[object ".length, -1);

const BOXED = ["BigInt", "Boolean", "Number", "String", "Symbol"];
const TAGGED = `ArrayBuffer BigInt64Array BigUint64Array DataView Date Float32Array Float64Array
  GeneratorFunction Int8Array Int16Array Int32Array Map Promise RegExp Set SharedArrayBuffer Uint8Array
  Uint8ClampedArray Uint16Array Uint32Array WeakMap WeakSet`.split(/\s+/);

const types = {
  isAnyArrayBuffer: (value) => tagOf(value).endsWith("ArrayBuffer"),
  isArgumentsObject: (value) => tagOf(value) === "Arguments",
  isArrayBufferView: ArrayBuffer.isView,
  isAsyncFunction: (value) => tagOf(value) === "AsyncFunction",
  isBoxedPrimitive: (value) => typeof value === "object" && BOXED.includes(tagOf(value)),
  isGeneratorObject: (value) => tagOf(value) === "Generator",
  isNativeError: Error.isError,
  isTypedArray: (value) => ArrayBuffer.isView(value) && tagOf(value) !== "DataView",
};
for (const tag of TAGGED) types[`is${tag}`] = (value) => tagOf(value) === tag;
for (const tag of BOXED) types[`is${tag}Object`] = (value) => typeof value === "object" && tagOf(value) === tag;

module.exports = require("../unsupported.cjs")("util/types", types);
