// Offsets and names of time zones, for `Intl.DateTimeFormat`. extract/zones.js generates `intl:zones` for the pack.

import { store } from "intl:zones";

import { withinTable } from "./calendar.js";
import { leftOut, localizeDigits, unsupported } from "./options.js";

/** Most of ICU's names end at this time, but not all. */
const NAMES_END = Date.UTC(9999, 11, 31, 23, 59);

const zones = new Map();

export function findTimeZone(name) {
  const key = name.toLowerCase();
  if (!zones.has(key)) zones.set(key, load(key, name));
  return zones.get(key);
}

function load(key, name) {
  const fixed = store.root.acceptsOffsets && /^([+-])([01]\d|2[0-3])(?::?([0-5]\d))?$/.exec(key);
  if (fixed) {
    const [, sign, hours, minutes = "00"] = fixed;
    const offset = Number(sign + (hours * 3600 + minutes * 60));
    return new TimeZone(`${offset < 0 ? "-" : "+"}${hours}:${minutes}`, { offsets: [offset], sequence: "" });
  }
  const entry = store.lookUp(store.root.zones, key);
  if (entry) return new TimeZone(entry[0], store.get(entry[1]), entry[2]);
  throw store.root.complete
    ? new RangeError(`Invalid time zone specified: ${name}`)
    : leftOut("time zones", "timeZone");
}

/** A sequence of periods. Each has a *kind*, which determines its offset and its names. */
class TimeZone {
  #index;
  #offsets;
  #starts = [-Infinity];
  #kinds = [0];
  #names = {};

  constructor(id, { offsets, steps, sequence }, index) {
    this.id = id;
    this.#index = index;
    this.#offsets = offsets;
    let start = 0;
    for (let position = 0; position < sequence.length; position++) {
      // Each character is an index into `steps`, plus 35. A step has the seconds since the last one, and the new kind.
      const step = steps[sequence.charCodeAt(position) - 35];
      this.#starts.push((start += step[0] * 1000));
      this.#kinds.push(step[1]);
    }
  }

  #kindAt(time) {
    const starts = this.#starts;
    if (starts.length === 1) return 0;
    const target = withinTable(time);
    let low = 0;
    for (let high = starts.length; high - low > 1;) {
      const middle = (low + high) >> 1;
      if (starts[middle] <= target) low = middle;
      else high = middle;
    }
    return this.#kinds[low];
  }

  /** In seconds east of UTC. */
  offsetAt(time) {
    return this.#offsets[this.#kindAt(time)];
  }

  nameAt(time, style, localeKey, digits) {
    const key = `${style} ${localeKey} ${this.#kindAt(time)} ${time >= NAMES_END}`;
    return (this.#names[key] ??= this.#findName(time, style, localeKey, digits));
  }

  #findName(time, style, localeKey, digits) {
    const { names, offsetFormats } = store.get(store.root.locales[localeKey]);
    const width = style.startsWith("long") ? 1 : 0;
    if (!style.endsWith("Offset") && this.#index !== undefined) {
      const name = store.get(store.get(store.get(names)[this.#index])[this.#kindAt(time)])[width];
      if (name && time >= NAMES_END && this.id !== "UTC") {
        throw unsupported("the name of a time zone after the year 9999", 'use "shortOffset" or "longOffset"');
      }
      if (name) return name;
    }
    const offset = this.offsetAt(time);
    const size = Math.abs(offset);
    const fields = { h: Math.floor(size / 3600), m: Math.floor(size / 60) % 60, s: size % 60 };
    const precision = fields.s ? 3 : fields.m ? 2 : 1;
    // The seven formats go from -h:m:s to +h:m:s, with that of a zero offset at index 3.
    return offsetFormats[width][3 + Math.sign(offset) * precision].replace(/\{(.)(\d)\}/g, (_, field, length) =>
      localizeDigits(String(fields[field]).padStart(length, "0"), digits),
    );
  }
}
