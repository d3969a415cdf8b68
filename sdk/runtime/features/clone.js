// `structuredClone`. The packages that provide it lose shared buffers, holes or the types of errors.

import { install } from "../install.js";

const ERRORS = { EvalError, RangeError, ReferenceError, SyntaxError, TypeError, URIError };

const typeOf = (value) => Object.prototype.toString.call(value).slice("[object ".length, -1);
const hidden = (value) => ({ value, writable: true, configurable: true });

function refuse(value) {
  throw new DOMException(`${typeOf(value)} could not be cloned`, "DataCloneError");
}

/** Returns a copy of an object, without the values that it contains. */
function createShell(value, clone) {
  if (Array.isArray(value)) return new Array(value.length);
  if (value instanceof DOMException) return new DOMException(value.message, value.name);
  if (value instanceof Error)
    return new (Object.hasOwn(ERRORS, value.name) ? ERRORS[value.name] : Error)(value.message);
  if (value instanceof Date) return new Date(value.getTime());
  if (value instanceof RegExp) return new RegExp(value.source, value.flags);
  if (value instanceof Map) return new Map();
  if (value instanceof Set) return new Set();
  if (value instanceof ArrayBuffer) return value.slice();
  const type = typeOf(value);
  if (ArrayBuffer.isView(value)) {
    return new globalThis[type](clone(value.buffer), value.byteOffset, value.length ?? value.byteLength);
  }
  if (["Boolean", "Number", "String", "BigInt"].includes(type)) return Object(value.valueOf());
  // Other built-in objects have hidden state. Instances of the program's own classes become plain objects.
  return type !== "Object" && (type in globalThis || /Iterator|Generator/.test(type)) ? refuse(value) : {};
}

function structuredClone(root, options) {
  const copies = new Map();
  const clone = (value) => {
    if (typeof value === "function" || typeof value === "symbol") refuse(value);
    if (typeof value !== "object" || value === null) return value;
    if (copies.has(value)) return copies.get(value);
    const copy = createShell(value, clone);
    copies.set(value, copy);
    if (copy instanceof Map) {
      for (const [key, item] of value) copy.set(clone(key), clone(item));
    } else if (copy instanceof Set) {
      for (const item of value) copy.add(clone(item));
    } else if (copy instanceof Error) {
      Object.defineProperty(copy, "stack", hidden(value.stack));
      if (Object.hasOwn(value, "cause")) Object.defineProperty(copy, "cause", hidden(clone(value.cause)));
    } else if (Array.isArray(copy) || copy.constructor === Object) {
      for (const key of Object.keys(value)) {
        if (key === "__proto__") Object.defineProperty(copy, key, { ...hidden(null), enumerable: true });
        copy[key] = clone(value[key]);
      }
    }
    return copy;
  };
  const copy = clone(root);
  for (const buffer of options?.transfer ?? []) {
    if (!(buffer instanceof ArrayBuffer)) refuse(buffer);
    buffer.transfer();
  }
  return copy;
}

install({ structuredClone });
