// `Intl.DateTimeFormat`, for the Gregorian calendar. extract/dates.js describes the patterns.
//
// The module `intl:dates` has the data, which extract/dates.js takes from Node.js when the pack is built. store.js
// describes its format.

import { store } from "intl:dates";

import { DAY_MS } from "./calendar.js";
import { DATE, JOINER, RANGES, STYLES, TIME } from "./dimensions.js";
import { negotiate, supportedLocalesOf } from "./negotiation.js";
import { joinParts, leftOut, localizeDigits, readBoolean, readChoice, readInteger } from "./options.js";
import { toOptions, unsupported, withoutUndefined } from "./options.js";
import { findTimeZone } from "./time-zone.js";

const HOUR_CYCLES = TIME.hourCycle;
const ZONE_NAMES = ["short", "long", "shortOffset", "longOffset", "shortGeneric", "longGeneric"];
const CHOICES = {
  ...DATE,
  dayPeriod: TIME.dayPeriod,
  hour: TIME.hour,
  minute: TIME.minute,
  second: TIME.second,
  timeZoneName: ZONE_NAMES,
};

/** The fields in which the ends of a range can differ, largest first. */
const RANGE_FIELDS = ["year", "month", "day", "isAfternoon", "hour", "minute", "second"];

/** The calendar repeats every 400 years. */
const CYCLE_MS = 146_097 * DAY_MS;

const TIME_MAX = 8.64e15;

/** Passed by the methods of `Date`, whose default fields differ from the constructor's. */
export const METHODS = { date: {}, time: {}, both: {} };

function readFields(options, method) {
  const fields = {};
  for (const name in CHOICES) {
    if (options[name] !== undefined) fields[name] = readChoice(options, name, CHOICES[name]);
  }
  const fractionalSecondDigits = readInteger(options, "fractionalSecondDigits", 1, 3);
  if (fractionalSecondDigits) fields.fractionalSecondDigits = fractionalSecondDigits;
  const dateStyle = readChoice(options, "dateStyle", STYLES.dateStyle);
  const timeStyle = readChoice(options, "timeStyle", STYLES.timeStyle);
  if (dateStyle || timeStyle) {
    const [field] = Object.keys(fields);
    if (field) throw new TypeError(`Can't set option ${field} when dateStyle or timeStyle is used`);
    if (method === METHODS.date && timeStyle) throw new TypeError("Invalid option : timeStyle");
    if (method === METHODS.time && dateStyle) throw new TypeError("Invalid option : dateStyle");
    return { dateStyle, timeStyle };
  }
  const hasDate = method !== METHODS.time && (fields.weekday || fields.year || fields.month || fields.day);
  if (hasDate || (method !== METHODS.date && hasTime(fields))) return fields;
  if (method !== METHODS.time) fields.year = fields.month = fields.day = "numeric";
  if (method === METHODS.time || method === METHODS.both) fields.hour = fields.minute = fields.second = "numeric";
  return fields;
}

const hasTime = (fields) =>
  fields.dayPeriod || fields.hour || fields.minute || fields.second || fields.fractionalSecondDigits;

/** Returns the patterns of the date and the time in their order, with the text around them. A missing one is `null`. */
function findPatterns(data, fields) {
  if (fields.dateStyle || fields.timeStyle) return [store.walk(data.styles, STYLES, fields)];
  if (!hasTime(fields) && !fields.timeZoneName) return [store.walk(data.dates, DATE, fields)];
  const time = { ...fields, fractionalSecondDigits: fields.fractionalSecondDigits && 3 };
  if (!(fields.year || fields.month || fields.day)) return [fields.era ? null : store.walk(data.times, TIME, time)];
  time.weekday = undefined;
  const halves = [store.walk(data.dates, DATE, fields), store.walk(data.times, TIME, time)];
  const joiner = store.walk(data.joiners, JOINER, fields) ?? [null];
  return joiner.map((piece) => (typeof piece === "number" ? halves[piece] : piece));
}

/** Returns the patterns of a range for each largest difference, if the pack has them. */
function findRangePatterns(data, fields) {
  if (!data.ranges) throw leftOut("date ranges", "formatRange");
  const index = RANGES.findIndex((dimensions) =>
    Object.keys({ ...fields, ...dimensions }).every((name) =>
      name in dimensions ? dimensions[name].includes(fields[name]) : name === "hourCycle" || !fields[name],
    ),
  );
  return index >= 0 && store.walk(data.ranges[index], RANGES[index], fields);
}

function toTime(date) {
  const time = Math.trunc(date);
  if (!(Math.abs(time) <= TIME_MAX)) throw new RangeError("Invalid time value");
  return time;
}

export class DateTimeFormat {
  #data;
  #locale;
  #zone;
  #hourCycle;
  #fields;
  #patterns;
  #parts = [];
  #boundFormat;

  static supportedLocalesOf = supportedLocalesOf;

  constructor(locales = undefined, input = undefined, method = undefined) {
    const options = toOptions(input);
    const hour12 = readBoolean(options, "hour12");
    readChoice(options, "hourCycle", HOUR_CYCLES);
    const keys = hour12 === undefined ? ["ca", "hc", "nu"] : ["ca", "nu"];
    const { data, locale, values } = negotiate(store, locales, options, keys);
    if (data.calendar !== "gregory") {
      const remedy = `use the locale "${data.locale}-u-ca-gregory"`;
      throw unsupported(`the calendar "${data.calendar}"`, remedy);
    }
    if (readChoice(options, "formatMatcher", ["basic", "best fit"]) === "basic") {
      throw unsupported('formatMatcher: "basic"', "leave the option out");
    }
    this.#data = data;
    this.#locale = locale;
    this.#zone = findTimeZone(options.timeZone === undefined ? "UTC" : `${options.timeZone}`);
    this.#hourCycle = HOUR_CYCLES.includes(values.hc) ? values.hc : data.hourCycles[hour12];
    this.#fields = readFields(options, method);
    this.#fields.hourCycle = this.#hourCycle;
    if (this.#fields.timeZoneName?.endsWith("Generic")) {
      throw unsupported("a generic time zone name", 'use "short", "long", "shortOffset" or "longOffset"');
    }
    this.#patterns = findPatterns(data, this.#fields);
    for (const pattern of this.#patterns) {
      if (!pattern) throw unsupported(`this combination of date fields in "${locale}"`, "format them separately");
      for (const part of typeof pattern === "string" ? [pattern] : pattern.slice(1).map((part) => store.get(part))) {
        const continuesLiteral = typeof part === "string" && typeof this.#parts.at(-1) === "string";
        this.#parts.push(continuesLiteral ? this.#parts.pop() + part : part);
      }
    }
  }

  get format() {
    return (this.#boundFormat ??= (date) => {
      const local = this.#toLocal(date === undefined ? Date.now() : toTime(date));
      let text = "";
      for (let index = 0; index < this.#parts.length; index++) {
        const part = this.#parts[index];
        text += typeof part === "string" ? part : this.#formatField(part[0], part[1], local);
      }
      return store.root.replacesNarrowSpaces ? text.replaceAll("\u202f", " ") : text;
    });
  }

  formatToParts(date) {
    const local = this.#toLocal(date === undefined ? Date.now() : toTime(date));
    return this.#parts.map((part) => this.#formatPart(part, local));
  }

  formatRange(start, end) {
    const parts = this.formatRangeToParts(start, end);
    return parts.every(({ source }) => source === "shared") ? this.format(start) : joinParts(parts);
  }

  formatRangeToParts(startDate, endDate) {
    if (startDate === undefined || endDate === undefined) throw new TypeError("A range needs a start and an end");
    const [start, end] = [this.#toLocal(toTime(startDate)), this.#toLocal(toTime(endDate))];
    const patterns = findRangePatterns(this.#data, this.#fields);
    const difference = RANGE_FIELDS.findIndex((field) => start[field] !== end[field]);
    const pattern = patterns && difference >= 0 && store.get(patterns[difference]);
    // ICU formats earlier ranges in the Julian calendar.
    if (!patterns || pattern === null || Math.min(start.year, end.year) <= 1582) {
      throw unsupported("this date range", "use `dateStyle` and `timeStyle`, or format each end separately");
    }
    if (!pattern?.length) return this.formatToParts(startDate).map((part) => ({ ...part, source: "shared" }));
    return pattern.map((reference) => {
      const [part, source] = store.get(reference);
      return { ...this.#formatPart(part, source === "endRange" ? end : start), source };
    });
  }

  resolvedOptions() {
    const { calendar, numberingSystem } = this.#data;
    const { dateStyle, timeStyle, fractionalSecondDigits, timeZoneName } = this.#fields;
    const fields = Object.assign({}, ...this.#patterns.filter(Array.isArray).map(([first]) => store.get(first)));
    const hourCycle = this.#fields.hour || timeStyle ? this.#hourCycle : undefined;
    const resolved = { locale: this.#locale, calendar, numberingSystem, timeZone: this.#zone.id, hourCycle };
    // "h11" and "h12" sort before "h2", and "h23" and "h24" after it.
    resolved.hour12 = hourCycle && hourCycle < "h2";
    for (const name in CHOICES) if (name !== "timeZoneName") resolved[name] = fields[name];
    return withoutUndefined({ ...resolved, fractionalSecondDigits, timeZoneName, dateStyle, timeStyle });
  }

  get [Symbol.toStringTag]() {
    return "Intl.DateTimeFormat";
  }

  #toLocal(instant) {
    // Moving an extreme date towards 1970 keeps its local time within the range of `Date`.
    const cycles = Math.abs(instant) > 8e15 ? Math.sign(instant) : 0;
    const time = instant - cycles * CYCLE_MS;
    const shifted = time + this.#zone.offsetAt(time) * 1000;
    const date = new Date(shifted);
    // The getters of `Date` are slow, so they only provide what needs the calendar.
    const days = Math.floor(shifted / DAY_MS);
    const milliseconds = shifted - days * DAY_MS;
    const seconds = (milliseconds / 1000) | 0;
    return {
      time,
      year: date.getUTCFullYear() + cycles * 400,
      month: date.getUTCMonth(),
      day: date.getUTCDate(),
      weekday: ((days % 7) + 11) % 7,
      isAfternoon: seconds >= 12 * 3600,
      hour: (seconds / 3600) | 0,
      minute: ((seconds / 60) | 0) % 60,
      second: seconds % 60,
      millisecond: milliseconds % 1000,
    };
  }

  #formatPart(part, local) {
    if (typeof part === "string") return { type: "literal", value: part };
    return { type: part[0], value: this.#formatField(part[0], part[1], local) };
  }

  #formatField(type, detail, local) {
    const { digits, key } = this.#data;
    let number = local[type];
    switch (type) {
      case "month":
      case "weekday":
        return store.get(detail)[number];
      case "era":
        return store.get(detail)[local.year > 0 ? 1 : 0];
      case "dayPeriod": {
        const isZeroOrHidden = (field) => !local[field] || !this.#parts.some((part) => part[0] === field);
        const isNoon = local.hour === 12 && isZeroOrHidden("minute") && isZeroOrHidden("second");
        return store.get(detail)[isNoon ? 24 : local.hour];
      }
      case "timeZoneName":
        return this.#zone.nameAt(local.time, detail, key, digits);
      case "fractionalSecond":
        return localizeDigits(String(1000 + local.millisecond).substr(1, this.#fields.fractionalSecondDigits), digits);
      case "year":
        if (number <= 0) number = 1 - number;
        if (detail === 2) number %= 100;
        break;
      case "hour":
        if (this.#hourCycle < "h2") number %= 12;
        if (number === 0) number = { h12: 12, h24: 24 }[this.#hourCycle] ?? 0;
    }
    return localizeDigits(detail === 2 && number < 10 ? `0${number}` : `${number}`, digits);
  }
}
