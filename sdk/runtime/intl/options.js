// Reads and validates options for the classes of `Intl`, and creates the errors for what a pack cannot do.

/** This is not a `RangeError`, which callers catch to learn that their input is invalid. */
export const unsupported = (what, remedy) => new Error(`${what} is not supported in a pack: ${remedy}`);

/** Reports data that the build left out, because the pack's code does not contain `word`. */
export const leftOut = (what, word) =>
  new Error(`${what} were left out of this pack, whose code does not mention them: use \`${word}\` in your module`);

export function toOptions(options) {
  if (options === null) throw new TypeError("Intl options must not be null");
  return options === undefined ? {} : Object(options);
}

export function readChoice(options, name, choices, fallback) {
  const value = options[name];
  if (value === undefined) return fallback;
  if (choices.includes(`${value}`)) return `${value}`;
  throw new RangeError(`Value ${value} out of range for Intl options property ${name}`);
}

export function readInteger(options, name, min, max, fallback) {
  const value = options[name];
  if (value === undefined) return fallback;
  if (+value >= min && +value <= max) return Math.floor(value);
  throw new RangeError(`${name} value is out of range.`);
}

export const readBoolean = (options, name) => (options[name] === undefined ? undefined : Boolean(options[name]));

export const withoutUndefined = (object) =>
  Object.fromEntries(Object.entries(object).filter(([, value]) => value !== undefined));

export function joinParts(parts) {
  let text = "";
  for (const part of parts) text += part.value;
  return text;
}

/** Replaces ASCII digits with those of a numbering system. `digits` is `null` for the Latin one. */
export const localizeDigits = (text, digits) => (digits ? text.replace(/\d/g, (digit) => digits[digit]) : text);

/** Lets a class be called without `new`, as the three oldest constructors of `Intl` can be. */
export function callable(constructor) {
  const proxy = new Proxy(constructor, { apply: (target, _, args) => new target(...args) });
  Object.defineProperty(constructor.prototype, "constructor", { value: proxy });
  return proxy;
}

const INSTANCES_MAX = 32;

/** Remembers what `create(locales, options)` returns, for methods such as `localeCompare` that run in loops. */
export function reusing(create) {
  const instances = new Map();
  let byDefault;
  return (locales, options) => {
    if (locales === undefined && options === undefined) return (byDefault ??= create());
    const isPlain = options === undefined || (options && Object.getPrototypeOf(options) === Object.prototype);
    if (!isPlain || (locales !== undefined && typeof locales !== "string")) return create(locales, options);
    const key = options ? JSON.stringify([locales, options]) : locales;
    let instance = instances.get(key);
    if (!instance) {
      if (instances.size === INSTANCES_MAX) instances.clear();
      instances.set(key, (instance = create(locales, options)));
    }
    return instance;
  };
}
