// The part of `node:test` that declares tests. `exports.js` runs them.

/** Every test, with the suites around it from the outermost, which is its file. */
export const tests = [];
let suites = [];

/** Calls `declare`, and puts the tests and hooks that it declares in a new suite. */
export function collect(name, options, declare) {
  const outer = suites;
  suites = [...outer, { name, options, setUp: { all: [], each: [] }, tearDown: { all: [], each: [] } }];
  const result = declare();
  suites = outer;
  if (result instanceof Promise) throw new Error(`the function of \`describe("${name}")\` must not be async`);
}

/** Accepts the arguments `(name, options, body)`, of which each is optional, and adds `.skip` and `.todo`. */
function declarer(declare) {
  const withOptions =
    (fixed) =>
    (...values) => {
      const find = (type) => values.find((value) => typeof value === type);
      const body = find("function") ?? (() => {});
      return declare(find("string") ?? body.name, { ...find("object"), ...fixed }, body);
    };
  return Object.assign(withOptions({}), { skip: withOptions({ skip: true }), todo: withOptions({ todo: true }) });
}

function innermost() {
  if (suites.length === 0) throw new Error("declare tests and hooks while the file loads, or use `await t.test(..)`");
  return suites.at(-1);
}

const isSkipped = ({ options }) => Boolean(options.skip || options.todo);

export const describe = declarer(collect);
export const test = declarer((name, options, body) => {
  innermost();
  tests.push({ name, body, suites, isSkipped: [...suites, { options }].some(isSkipped), declaration: new Error() });
});
export const before = (hook) => void innermost().setUp.all.push(hook);
export const beforeEach = (hook) => void innermost().setUp.each.push(hook);
export const afterEach = (hook) => void innermost().tearDown.each.push(hook);
export const after = (hook) => void innermost().tearDown.all.push(hook);
export { describe as suite, test as it };

/** Nothing has to be restored after a test, because its sandbox is discarded. */
export const mock = {
  fn(original = () => {}, implementation = original) {
    const calls = [];
    function spy(...values) {
      const call = { arguments: values, this: this };
      calls.push(call);
      return (call.result = implementation.apply(this, values));
    }
    return Object.assign(spy, { mock: { calls, callCount: () => calls.length, resetCalls: () => calls.splice(0) } });
  },
  method: (object, name, implementation) => (object[name] = mock.fn(object[name], implementation)),
};

export default Object.assign(test, { after, afterEach, before, beforeEach, describe, it: test, mock, test });

/** A function with a second parameter reports its end by calling that. */
function call(body, context) {
  if (body.length < 2) return body(context);
  return new Promise((resolve, reject) => body(context, (error) => (error ? reject(error) : resolve())));
}

/** Runs a test between the hooks of its suites. Every test has a sandbox of its own, so it needs all of them. */
export async function runTest({ name, body, suites }) {
  const subtests = [];
  const context = {
    name,
    mock,
    test: declarer((name, options, body) => {
      if (!isSkipped({ options })) subtests.push(runTest({ name, body, suites: [] }));
      return subtests.at(-1);
    }),
  };
  const hooksOf = (stage, scope, order) => order.flatMap((suite) => suite[stage][scope]);
  const setUp = ["all", "each"].flatMap((scope) => hooksOf("setUp", scope, suites));
  const tearDown = ["each", "all"].flatMap((scope) => hooksOf("tearDown", scope, suites.toReversed()));
  for (const step of [...setUp, body, () => Promise.all(subtests), ...tearDown]) await call(step, context);
}
