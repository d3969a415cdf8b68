// Defines the globals of *features*, the optional parts of the runtime that features.js lists.

/** Defines properties that are writable but not enumerable, as built-in ones are. */
export function install(values, target = globalThis) {
  for (const [name, value] of Object.entries(values)) {
    // Bundling renames a class that has the name of a global.
    if (typeof value === "function") Object.defineProperty(value, "name", { value: name, configurable: true });
    Object.defineProperty(target, name, { value, writable: true, enumerable: false, configurable: true });
  }
}

/** Makes it an error to read the comma-separated globals and properties, whose features are not in the bundle. */
export function omit(paths) {
  for (const path of paths.match(/[^,]+/g) ?? []) {
    const owners = path.split(".");
    const name = owners.pop();
    const owner = owners.reduce((object, key) => object[key], globalThis);
    Object.defineProperty(owner, name, {
      get() {
        const remedy = `add \`globalThis.${name};\` to your module`;
        throw new ReferenceError(`${path} was left out of this pack, whose code does not mention it: ${remedy}`);
      },
      set(value) {
        Object.defineProperty(this, name, { value, writable: true, configurable: true });
      },
      enumerable: false,
      configurable: true,
    });
  }
}
