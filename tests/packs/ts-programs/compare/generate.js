// Generates the source of a program from a seed. See ../src/execute.js for the functions that it calls.

/** A delay that never passes, because no program awaits it except in a race with something shorter. */
export const HOUR = 3_600_000;
const DEPTH_MAX = 3;

/** Returns a function that draws an integer below its argument. */
export function random(seed) {
  let state = BigInt(seed);
  const next = () => (state = BigInt.asUintN(64, (state ^ (state >> 29n)) * 6364136223846793005n + 1n));
  next();
  return (bound) => Number(next() >> 33n) % bound;
}

export function generate(seed) {
  const below = random(seed);
  const pick = (values) => values[below(values.length)];
  /** Takes pairs of a weight and a function, and calls one of the functions. */
  const choose = (...options) => pick(options.flatMap(([weight, make]) => Array(Number(weight)).fill(make)))();
  const duration = () => 10 * (1 + below(12));
  const delay = () => (below(8) === 0 ? 0 : duration());
  const deadline = () => (below(4) === 0 ? HOUR : delay());
  let count = 0;

  // A scope lists the visible variables, whose first letter is their type.
  const visible = (scope, type) => scope.filter((name) => name.startsWith(type));
  /** Returns an option for `choose` that needs a variable of this type. */
  const using = (scope, type, weight, make) => {
    const names = visible(scope, type);
    return [names.length > 0 && weight, () => make(pick(names))];
  };

  function declare(scope, type, value) {
    scope.push(`${type}${++count}`);
    return `const ${scope.at(-1)} = ${value};`;
  }

  const signal = (scope) =>
    choose(
      [3, () => `AbortSignal.timeout(${deadline()})`],
      [2, () => `AbortSignal.any([${signal(scope)}, ${signal(scope)}])`],
      using(scope, "c", 6, (controller) => `${controller}.signal`),
      using(scope, "s", 4, (name) => name),
    );

  function request(scope) {
    const options = [below(8) === 0 && "status: 404", below(5) < 2 && `signal: ${signal(scope)}`].filter(Boolean);
    const rest = options.length > 0 ? `, { ${options.join(", ")} }` : "";
    return `${pick(["read", "write", "write"])}(${duration()}${rest})`;
  }

  function promise(scope, depth) {
    const inner = () => promise(scope, depth + 1);
    const entrants = () => Array.from({ length: 2 + below(2) }, inner).join(", ");
    const mayNest = depth < DEPTH_MAX;
    return choose(
      [8, () => request(scope)],
      [3, () => `sleep(${delay()})`],
      using(scope, "p", 3, (name) => name),
      [mayNest && 4, () => `Promise.${pick(["all", "race", "any", "allSettled"])}([${entrants()}])`],
      [mayNest && 1, () => `Promise.race([${inner()}, sleep(${deadline()})])`],
      [mayNest && 2, () => `(async () => ${block(scope, depth)})()`],
      [mayNest && 1, () => `${inner()}.${pick(["then", "catch", "finally"])}(async () => ${block(scope, depth)})`],
    );
  }

  /** An interval ends by itself, unless it is cleared sooner. */
  function interval(scope, depth) {
    const name = `t${++count}`;
    const tick = block(scope, depth, `if (++ticks${count} === ${1 + below(4)}) clearTimeout(${name});`);
    scope.push(name);
    return `let ticks${name.slice(1)} = 0;\nconst ${name} = setInterval(async () => ${tick}, ${duration()});`;
  }

  function statement(scope, depth) {
    const inner = (first) => block(scope, depth, first);
    const error = () => `new Error("e${++count}")`;
    const mayNest = depth < DEPTH_MAX;
    return choose(
      [5, () => `note(await ${promise(scope, depth)});`],
      [6, () => `note(await ${promise(scope, depth)}.catch(note));`],
      [3, () => `void ${promise(scope, depth)}.then(note, note);`],
      [2, () => declare(scope, "p", promise(scope, depth))],
      [1, () => declare(scope, "s", signal(scope))],
      [1, () => declare(scope, "c", "new AbortController()")],
      [depth > 0, () => `throw ${error()};`],
      using(scope, "c", 3, (controller) => `${controller}.abort(${below(2) ? error() : ""});`),
      using(scope, "c", 2, (controller) => `setTimeout(() => ${controller}.abort(), ${delay()});`),
      using(scope, "s", 2, (name) => `note(${name}.reason);`),
      using(scope, "t", 3, (timer) => `clearTimeout(${timer});`),
      [mayNest && 3, () => declare(scope, "t", `setTimeout(async () => ${inner()}, ${deadline()})`)],
      [mayNest && 3, () => `${signal(scope)}.onabort = () => void (async () => ${inner()})();`],
      [mayNest && 2, () => interval(scope, depth)],
      [mayNest && 2, () => `try ${inner()} catch (error) ${inner("note(error);")}`],
      [mayNest && 2, () => `try ${inner()} finally ${inner()}`],
      [mayNest && 1, () => `if (notes.length % 2) ${inner()} else ${inner()}`],
      [mayNest && 1, () => `for (let round = 0; round < 2; round++) ${inner()}`],
    );
  }

  const statements = (scope, depth, length) => Array.from({ length }, () => statement(scope, depth));

  function block(scope, depth, first) {
    const lines = [first ?? [], statements([...scope], depth + 1, 1 + below(2))].flat();
    return `{\n${lines.join("\n").replace(/^/gm, "  ")}\n}`;
  }

  const body = statements(["c0"], 0, 2 + below(6));
  return ["const c0 = new AbortController();", ...body, "return `noted ${notes}`;"].join("\n");
}
