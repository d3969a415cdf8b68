// Extracts the transitions and the names of time zones.

import { createRequire } from "node:module";

import { DAY_MS, TABLE_END_YEAR } from "../calendar.js";
import { digitsOf, findPart, toAsciiDigits } from "./probe.js";

/** No period in the tz database is shorter. Whole weeks also keep the weekday and the time of day constant. */
const WEEK_MS = 7 * DAY_MS;
/** A Wednesday before the first transition of any zone. */
const START = Date.UTC(1840, 0, 1, 12);
const END = Date.UTC(TABLE_END_YEAR, 0, 8);
/** Before this time, a zone never returns to an earlier offset. */
const FIRST_SEASONAL_CHANGE = Date.UTC(1911, 0);

/** Zones and times with offsets of -h:m:s, -h:m, -h, zero, +h, +h:m and +h:m:s. */
const OFFSET_PROBES = [
  ["America/New_York", START],
  ["America/St_Johns", 0],
  ["Etc/GMT+5", 0],
  ["UTC", 0],
  ["Etc/GMT-5", 0],
  ["Asia/Kolkata", 0],
  ["Asia/Kolkata", START],
];

/** Identifiers that ICU accepts for compatibility with Java. */
const JAVA_NAMES =
  "ACT AET AGT ART AST BET BST CAT CNT CST CTT EAT ECT IET IST JST MIT NET NST PLT PNT PRT PST SST VST";

function resolveZone(timeZone) {
  try {
    return new Intl.DateTimeFormat("en", { timeZone }).resolvedOptions().timeZone;
  } catch {
    return undefined;
  }
}

/** Lists names and their resolved identifiers. `Intl` can list only the canonical names, so CLDR provides the rest. */
function listZones() {
  const { tz } = createRequire(import.meta.url)("cldr-bcp47/bcp47/timezone.json").keyword.u;
  const aliases = Object.values(tz).flatMap((zone) => zone._alias?.split(" ") ?? []);
  const names = new Set([...aliases, ...JAVA_NAMES.split(" "), ...Intl.supportedValuesOf("timeZone")]);
  return [...names].map((name) => [name, resolveZone(name)]).filter(([, id]) => id);
}

/** Finds the times at which a zone's offset or English name changes. */
function scan(timeZone) {
  const fields = { weekday: "short", hour: "numeric", minute: "numeric", second: "numeric", hourCycle: "h23" };
  const { format } = new Intl.DateTimeFormat("en-US", { ...fields, timeZone, timeZoneName: "long" });
  const kindAt = (time) => {
    const [, weekday, hour, minute, second, name] = /^(\w+)\D+(\d+):(\d+):(\d+)\s(.*)/.exec(format(time));
    const date = new Date(time);
    const days = (("SunMonTueWedThuFriSat".indexOf(weekday) / 3 - date.getUTCDay() + 8) % 7) - 1;
    const utcSeconds = date.getUTCHours() * 3600 + date.getUTCMinutes() * 60 + date.getUTCSeconds();
    return `${days * 86_400 + hour * 3600 + minute * 60 + Number(second) - utcSeconds} ${name}`;
  };
  const periods = [{ start: START, kind: kindAt(START) }];
  for (let time = START, text = format(START); time < END;) {
    // A zone that has not changed for years is no longer seasonal, and nothing is scheduled that far ahead.
    const isSettled = time > Date.UTC(2040, 0) && time - periods.at(-1).start > 200 * WEEK_MS;
    const next = time + WEEK_MS * (isSettled || time < FIRST_SEASONAL_CHANGE ? 52 : 1);
    const nextText = format(next);
    for (let low = time; nextText !== text && periods.at(-1).kind !== kindAt(next);) {
      const { kind } = periods.at(-1);
      let high = next;
      while (high - low > 1000) {
        // Most transitions are on the hour, so try those times first.
        const unit = high - low > 3_600_000 ? 3_600_000 : 1000;
        const isOnTheHour = high - low === 3_600_000 && kindAt(high - 1000) === kind;
        const middle = isOnTheHour ? high - 1000 : low + Math.ceil((high - low) / unit / 2) * unit;
        if (kindAt(middle) === kind) low = middle;
        else high = middle;
      }
      periods.push({ start: high, kind: kindAt(high) });
      low = high;
    }
    [time, text] = [next, nextText];
  }
  return encode(periods);
}

/** Encodes each transition as a character that stands for a step: the seconds since the last one, and the new kind. */
function encode(periods) {
  const kinds = [...new Set(periods.map(({ kind }) => kind))];
  const transitions = periods.slice(1).map(({ start, kind }, index) => {
    return JSON.stringify([(start - (index === 0 ? 0 : periods[index].start)) / 1000, kinds.indexOf(kind)]);
  });
  const steps = [...new Set(transitions)];
  return {
    offsets: kinds.map((kind) => parseInt(kind, 10)),
    steps: steps.map((step) => JSON.parse(step)),
    sequence: String.fromCharCode(...transitions.map((step) => 35 + steps.indexOf(step))),
    samples: kinds.map((kind) => periods.findLast((period) => period.kind === kind).start),
  };
}

function nameReader(locale, timeZone, timeZoneName) {
  const format = new Intl.DateTimeFormat(locale, { timeZone, timeZoneName });
  return (time) => findPart(format.formatToParts(time), "timeZoneName");
}

/** Returns formats such as `GMT+{h2}:{m2}`, in the order of `OFFSET_PROBES`. */
function offsetFormats(locale, style) {
  const digits = digitsOf(new Intl.DateTimeFormat(locale).resolvedOptions().numberingSystem);
  return OFFSET_PROBES.map(([zone, time]) => {
    const fields = [..."hms"];
    const text = toAsciiDigits(nameReader(locale, zone, style)(time), digits);
    return text.replace(/\d\d?/g, (number) => `{${fields.shift()}${number.length}}`);
  });
}

export function extractZones({ store, eachLocale, words, cached }) {
  const complete = words.length > 0;
  const names = complete ? listZones() : [["UTC", "UTC"]];
  const ids = [...new Set(names.map(([, id]) => id))];
  const scans = cached(["transitions", ids], () => {
    if (complete) console.error("reading the time zones of Node.js (first build only)");
    return ids.map(scan);
  });
  const entries = names.map(([name, id]) => {
    const { samples, ...transitions } = scans[ids.indexOf(id)];
    return [name.toLowerCase(), [id, store.add(transitions), ids.indexOf(id)]];
  });
  const locales = eachLocale(Intl.DateTimeFormat, (locale) => {
    const zoneNames = ids.map((id, index) => {
      const readers = ["short", "long"].map((style) => nameReader(locale, id, style));
      // A name with digits is an offset, which the runtime can format.
      const namesAt = (time) => readers.map((read) => read(time)).map((name) => (/\p{Nd}/u.test(name) ? 0 : name));
      return store.add(scans[index].samples.map((time) => store.add(namesAt(time))));
    });
    const formats = ["shortOffset", "longOffset"].map((style) => offsetFormats(locale, style));
    return { names: store.add(zoneNames), offsetFormats: formats };
  });
  return { complete, acceptsOffsets: Boolean(resolveZone("+01:00")), zones: store.addDictionary(entries), locales };
}
