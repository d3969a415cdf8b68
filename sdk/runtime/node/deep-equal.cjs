// The comparison of `util.isDeepStrictEqual` and `assert.deepStrictEqual`.

const tagOf = (value) => Object.prototype.toString.call(value);
const isObject = (value) => typeof value === "object" && value !== null;
const keysOf = (value) =>
  Reflect.ownKeys(value).filter((key) => Object.prototype.propertyIsEnumerable.call(value, key));

/** Returns the state of a built-in object that its enumerable properties do not show. */
function hiddenState(value) {
  if (Array.isArray(value)) return [value.length];
  if (value instanceof Error) return [value.name, value.message, value.cause, value.errors];
  if (value instanceof RegExp) return [value.source, value.flags, value.lastIndex];
  if (value instanceof ArrayBuffer) return [new Uint8Array(value)];
  if (value instanceof DataView) return [new Uint8Array(value.buffer, value.byteOffset, value.byteLength)];
  if ([Date, Number, String, Boolean, BigInt, Symbol].some((type) => value instanceof type)) return [value.valueOf()];
  return /URL|URLSearchParams/.test(tagOf(value)) ? [String(value)] : [];
}

/** `ancestors` has the pairs that are being compared, which count as equal if a cycle leads back to them. */
function isEqual(left, right, ancestors) {
  if (Object.is(left, right)) return true;
  if (!isObject(left) || !isObject(right)) return false;
  if (Object.getPrototypeOf(left) !== Object.getPrototypeOf(right) || tagOf(left) !== tagOf(right)) return false;
  if (ancestors.some((pair) => pair[0] === left && pair[1] === right)) return true;
  const path = [...ancestors, [left, right]];

  const rightState = hiddenState(right);
  if (!hiddenState(left).every((item, index) => isEqual(item, rightState[index], path))) return false;
  if (left instanceof Map || left instanceof Set) {
    const unmatched = [...right];
    for (const entry of left) {
      const index = unmatched.findIndex((other) => isEqual(entry, other, path));
      if (index < 0) return false;
      unmatched.splice(index, 1);
    }
    if (unmatched.length > 0) return false;
  }
  const keys = keysOf(left);
  const rightKeys = new Set(keysOf(right));
  return (
    keys.length === rightKeys.size && keys.every((key) => rightKeys.has(key) && isEqual(left[key], right[key], path))
  );
}

module.exports = (left, right) => isEqual(left, right, []);
