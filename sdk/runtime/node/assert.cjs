// `node:assert` for packs, with shorter default messages than Node's.

const isDeepStrictEqual = require("./deep-equal.cjs");

class AssertionError extends Error {
  name = "AssertionError";
  code = "ERR_ASSERTION";

  constructor({ message, actual, expected, operator }) {
    super(message ?? `the assertion \`${operator}\` failed`);
    Object.assign(this, { actual, expected, operator, generatedMessage: message === undefined });
  }
}

function check(holds, details) {
  if (!holds) throw details.message instanceof Error ? details.message : new AssertionError(details);
}

function matches(error, expected) {
  if (expected instanceof RegExp) return expected.test(String(error));
  if (typeof expected === "function") {
    if (expected.prototype && error instanceof expected) return true;
    return expected !== Error && !(expected.prototype instanceof Error) && expected(error) === true;
  }
  const keys = [...Object.keys(expected), ...(expected instanceof Error ? ["name", "message"] : [])];
  return keys.every((key) =>
    expected[key] instanceof RegExp && typeof error?.[key] === "string"
      ? expected[key].test(error[key])
      : isDeepStrictEqual(error?.[key], expected[key]),
  );
}

/** `thrown` is empty, or has the exception. */
function checkThrown(operator, thrown, expected, message) {
  if (typeof expected === "string") return checkThrown(operator, thrown, undefined, expected);
  check(thrown.length > 0 && (!expected || matches(thrown[0], expected)), {
    message,
    actual: thrown[0],
    expected,
    operator,
  });
}

function capture(run) {
  try {
    run();
    return [];
  } catch (error) {
    return [error];
  }
}

/** Passes what `source` has thrown to `verify`. A failure gets the stack of the caller, which is gone by then. */
async function captureAsync(source, verify) {
  const caller = new Error();
  const thrown = await (typeof source === "function" ? source() : source).then(() => [], Array.of);
  for (const failure of capture(() => verify(thrown))) {
    if (failure instanceof AssertionError) failure.stack = caller.stack.replace("Error", () => String(failure));
    throw failure;
  }
}

const checkNotThrown = (operator, thrown) => check(thrown.length === 0, { actual: thrown[0], operator });

const ok = (actual, message) => check(actual, { message, actual, expected: true, operator: "==" });
const isLooselyEqual = (left, right) => left == right || Object.is(left, right);
const isMatch = (text, pattern) => typeof text === "string" && pattern.test(text);

function looseDeepEqual() {
  throw new Error("loose deep comparison is not available in a pack: use assert.deepStrictEqual");
}

const assert = Object.assign(ok.bind(), {
  AssertionError,
  ok,
  deepEqual: looseDeepEqual,
  notDeepEqual: looseDeepEqual,
  fail: (message = "Failed") => check(false, { message, operator: "fail" }),
  ifError: (actual) => check(actual === undefined || actual === null, { actual, operator: "ifError" }),
  throws: (run, ...expectation) => checkThrown("throws", capture(run), ...expectation),
  rejects: (source, ...expected) => captureAsync(source, (thrown) => checkThrown("rejects", thrown, ...expected)),
  doesNotThrow: (run) => checkNotThrown("doesNotThrow", capture(run)),
  doesNotReject: (source) => captureAsync(source, (thrown) => checkNotThrown("doesNotReject", thrown)),
});

for (const [name, negation, compare] of [
  ["equal", "notEqual", isLooselyEqual],
  ["strictEqual", "notStrictEqual", Object.is],
  ["deepStrictEqual", "notDeepStrictEqual", isDeepStrictEqual],
  ["match", "doesNotMatch", isMatch],
]) {
  for (const operator of [name, negation]) {
    assert[operator] = (actual, expected, message) =>
      check(compare(actual, expected) === (operator === name), { message, actual, expected, operator });
  }
}

assert.strict = Object.assign(ok.bind(), assert, {
  equal: assert.strictEqual,
  notEqual: assert.notStrictEqual,
  deepEqual: assert.deepStrictEqual,
  notDeepEqual: assert.notDeepStrictEqual,
});
assert.strict.strict = assert.strict;

module.exports = assert;
