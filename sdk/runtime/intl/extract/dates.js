// Extracts the patterns of dates and times.
//
// A part is a literal string or a `[type, detail]` field, whose detail is the width of a number, the reference of a
// table of names, or the style of a zone name. A pattern is the reference of its resolved options followed by those of
// its parts, or `null` if it cannot be expressed so.

import { DATE, JOINER, RANGES, STYLES, TIME, hasGap } from "../dimensions.js";
import { joinParts } from "../options.js";
import { count, digitsOf, findPart, toAsciiDigits } from "./probe.js";

/** A time with only single-digit fields, which shows their padding. */
const PROBE = [2003, 8, 4, 5, 6, 7, 89];

/** Belongs to the first week of 2004. */
const YEAR_END = Date.UTC(2003, 11, 30, 13, 30, 30);

/** For each field with names, the times that show all of them and the index of a time among those. */
const NAMED = {
  month: [count(12).map((month) => Date.UTC(2003, month, 4)), (date) => date.getUTCMonth()],
  weekday: [count(7).map((day) => Date.UTC(2003, 5, 1 + day)), (date) => date.getUTCDay()],
  era: [[Date.UTC(-5, 0), 0], () => 1],
  // The last one is noon.
  dayPeriod: [[...count(24).map((hour) => Date.UTC(2003, 0, 1, hour, 30, 30)), 432e5], (date) => date.getUTCHours()],
};

const NUMERIC = {
  year: (date) => date.getUTCFullYear(),
  day: (date) => date.getUTCDate(),
  hour: (date) => date.getUTCHours(),
  minute: (date) => date.getUTCMinutes(),
  second: (date) => date.getUTCSeconds(),
};

/** Which field of a probe to change, and by how much, for each largest difference between the ends of a range. */
const RANGE_STEPS = [
  [0, 1],
  [1, -1],
  [2, 1],
  [3, 12],
  [3, 1],
  [4, 1],
  [5, 1],
];

class DateExtractor {
  #store;
  #locale;
  #digits;
  /** The name of UTC in each style. */
  #zoneNames = {};
  /** The tables of names seen so far, by reference. */
  #tables = new Map();
  #timeTables = new Map();

  constructor(store, locale, digits) {
    this.#store = store;
    this.#locale = locale;
    this.#digits = digits;
    for (const style of TIME.timeZoneName.filter(Boolean)) {
      this.#zoneNames[style] = findPart(this.#create({ timeZoneName: style }).formatToParts(0), "timeZoneName");
    }
  }

  pattern(options) {
    if (hasGap(options)) return null;
    // Without a field, the constructor would add a date. Only the time is wanted here.
    const { timeZoneName, hourCycle, ...fields } = options;
    if (timeZoneName && !Object.values(fields).some(Boolean)) return this.#addAll([{}, ["timeZoneName", timeZoneName]]);
    const format = this.#create(options);
    if (this.#hasWeekYear(format.format(YEAR_END))) return null;
    const date = new Date(Date.UTC(...PROBE));
    const parts = format.formatToParts(date).map(({ type, value }, _, all) => {
      if (!NAMED[type]) return this.#describe(type, value, date, options);
      // Sampling is slow, and most patterns are those of times, in which one name identifies its table.
      const key = [type, options[type], value, !findPart(all, "minute")].join();
      const isTime = "hour" in options;
      if (!isTime || !this.#timeTables.has(key)) {
        const names = NAMED[type][0].map((time) => findPart(format.formatToParts(time), type));
        const reference = this.#store.add(names);
        this.#tables.set(reference, { type, names, reference });
        if (!isTime) return [type, reference];
        this.#timeTables.set(key, reference);
      }
      return [type, this.#timeTables.get(key)];
    });
    const { weekday, era, year, month, day, dayPeriod, hour, minute, second: seconds } = format.resolvedOptions();
    const resolved = { weekday, era, year, month, day, dayPeriod, hour, minute, second: seconds };
    return parts.includes(null) ? null : this.#addAll([resolved, ...parts]);
  }

  /** Returns the text around the date (0) and the time (1). */
  joiner(options) {
    const halves = [
      { ...options, year: "numeric", day: "numeric" },
      { hour: "numeric", minute: "numeric" },
    ];
    const print = (fields) => joinParts(this.#create(fields).formatToParts(Date.UTC(...PROBE)));
    const text = halves.reduce(
      (rest, half, index) => rest.replace(print(half), `{${index}}`),
      print({ ...halves[0], ...halves[1] }),
    );
    const pieces = text.split(/\{(\d)\}/).map((piece, index) => (index % 2 ? Number(piece) : piece));
    return pieces.length === 5 ? pieces.filter((piece) => piece !== "") : null;
  }

  /** Returns the references of `[part, source]` for each largest difference. It is empty if both ends look the same. */
  ranges(options) {
    const format = this.#create(options);
    return RANGE_STEPS.map(([field, step]) => {
      const earlier = [2003, 11, 30, 13, 30, 30].map((value, index) => value - (index === field ? Math.abs(step) : 0));
      if (this.#hasWeekYear(format.formatRange(Date.UTC(...earlier), YEAR_END))) return 0;
      const sample = (probe) => {
        const ends = [probe, probe.with(field, probe[field] + step)].map((fields) => new Date(Date.UTC(...fields)));
        const parts = format.formatRangeToParts(...ends);
        return parts.map((part) => ({ ...part, date: ends[part.source === "endRange" ? 1 : 0] }));
      };
      const result = sample(PROBE);
      if (result.every(({ source }) => source === "shared")) return this.#store.add([]);
      const parts = result.map((part, index) => {
        const { type, source } = part;
        const vary = (number) =>
          sample(type === "dayPeriod" ? PROBE.with(3, number - 1) : PROBE.with(1, number))[index];
        if (NAMED[type]) return [this.#findTable(part, vary), source];
        // An afternoon's hour does not show its padding, which is that of the start.
        const { value, date } = type === "hour" ? result.find((other) => other.type === type) : part;
        return [this.#describe(type, value, date, options), source];
      });
      return this.#store.add(parts.some(([part]) => part === null) ? null : this.#addAll(parts));
    });
  }

  /** A few patterns have the year of the week by mistake. V8 aborts if it is asked for their parts. */
  #hasWeekYear(text) {
    return toAsciiDigits(text, this.#digits).includes("04");
  }

  #addAll(values) {
    return values.map((value) => this.#store.add(value));
  }

  #create(options) {
    return new Intl.DateTimeFormat(this.#locale, { ...options, timeZone: "UTC" });
  }

  /** Identifies the table of a part of a range, by sampling other months or hours for as long as several tables fit. */
  #findTable(part, vary) {
    const fits =
      ({ type, value, date }) =>
      (table) =>
        table.type === type && table.names[NAMED[type][1](date)] === value;
    let candidates = [...this.#tables.values()].filter(fits(part));
    for (let number = 1; number < 12 && candidates.length > 1; number++) {
      candidates = candidates.filter(fits(vary(number)));
    }
    return candidates.length > 0 ? [part.type, candidates[0].reference] : null;
  }

  #describe(type, value, date, { timeZoneName }) {
    if (type === "literal") return value;
    if (type === "timeZoneName") {
      const style = (timeZoneName ? [timeZoneName] : ["long", "short"]).find((name) => this.#zoneNames[name] === value);
      return style ? [type, style] : null;
    }
    if (type === "fractionalSecond") return [type];
    const text = toAsciiDigits(value, this.#digits);
    const number = NUMERIC[type]?.(date);
    if (text === `${number}`) return [type, 1];
    return text === `0${number % 100}` ? [type, 2] : null;
  }
}

export function extractDates({ store, eachLocale, words }) {
  const locales = eachLocale(Intl.DateTimeFormat, (locale) => {
    const resolve = (hour12) => new Intl.DateTimeFormat(locale, { hour: "numeric", hour12 }).resolvedOptions();
    const { calendar, numberingSystem } = resolve();
    if (calendar !== "gregory") return { calendar, numberingSystem };
    const digits = digitsOf(numberingSystem);
    const extractor = new DateExtractor(store, locale, digits);
    const pattern = (options) => extractor.pattern(options);
    const ranges = (options) => (hasGap(options) ? null : extractor.ranges(options));
    return {
      calendar,
      numberingSystem,
      digits,
      hourCycles: Object.fromEntries([undefined, true, false].map((hour12) => [hour12, resolve(hour12).hourCycle])),
      dates: store.addTree(DATE, pattern),
      times: store.addTree(TIME, pattern),
      styles: store.addTree(STYLES, pattern),
      joiners: store.addTree(JOINER, (options) => extractor.joiner(options)),
      ranges: words.includes("formatRange") && RANGES.map((dimensions) => store.addTree(dimensions, ranges)),
    };
  });
  // Some releases of V8 replace U+202F in `format`, but not in `formatToParts`.
  const format = new Intl.DateTimeFormat("en-US", { timeStyle: "short" });
  return { locales, replacesNarrowSpaces: format.format(0) !== joinParts(format.formatToParts(0)) };
}
