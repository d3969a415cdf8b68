// The format of the data that `Intl` reads. See extract/index.js for where it comes from.
//
// A store is one ASCII string with a JSON value on each line, and a reference is the offset of a line. A call parses
// only the lines that it needs, so the data adds nothing to garbage collection or to the reset after the call. Equal
// values are stored once, which keeps trees of options and similar locales small.

const BUCKETS = 32;

const bucketOf = (key) => (key.length * 7 + (key.charCodeAt(key.length - 1) || 0)) % BUCKETS;

export class StoreWriter {
  text = "null\n";
  #references = new Map([["null", 0]]);

  /** Returns the reference of `value`. That of `null` is 0. */
  add(value) {
    const escape = (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
    const line = JSON.stringify(value).replace(/[^ -~]/g, escape);
    if (!this.#references.has(line)) {
      this.#references.set(line, this.text.length);
      this.text += `${line}\n`;
    }
    return this.#references.get(line);
  }

  /** Stores `leaf(options)` for each combination of the values that `dimensions` lists for each option. */
  addTree(dimensions, leaf, options = {}) {
    const [first, ...rest] = Object.entries(dimensions);
    if (!first) return this.add(leaf(options));
    const [name, values] = first;
    return this.add(values.map((value) => this.addTree(Object.fromEntries(rest), leaf, { ...options, [name]: value })));
  }

  addDictionary(entries) {
    const buckets = Array.from({ length: BUCKETS }, () => ({}));
    for (const [key, value] of entries) buckets[bucketOf(key)][key] = value;
    return this.add(buckets.map((bucket) => this.add(bucket)));
  }
}

export class Store {
  #text;
  #root;
  #values = new Map();

  constructor(text, root) {
    this.#text = text;
    this.#root = root;
  }

  get root() {
    return this.get(this.#root);
  }

  /** Returns a value, which the caller must not modify. */
  get(reference) {
    let value = this.#values.get(reference);
    if (value === undefined) {
      value = JSON.parse(this.#text.slice(reference, this.#text.indexOf("\n", reference)));
      this.#values.set(reference, value);
    }
    return value;
  }

  /** Returns the leaf of a tree that `addTree` stored with the same dimensions. */
  walk(tree, dimensions, options) {
    let node = this.get(tree);
    for (const name in dimensions) node = this.get(node[dimensions[name].indexOf(options[name])]);
    return node;
  }

  lookUp(dictionary, key) {
    const bucket = this.get(this.get(dictionary)[bucketOf(key)]);
    return Object.hasOwn(bucket, key) ? bucket[key] : undefined;
  }
}
