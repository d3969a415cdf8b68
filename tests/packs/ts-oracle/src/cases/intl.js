// `Intl`, and the methods that depend on it. Each locale adds seconds to the build, so `make campaign NAME=intl` covers
// more.
import { attempt } from "../attempt.js";

const JULY = new Date("2026-07-01T22:30:05.678Z");
const WORDS = [
  "b",
  "A",
  "a",
  "Z",
  "ä",
  "É",
  "e",
  "z",
  "å",
  "file10",
  "File2",
  "ß",
  "ss",
  "_x",
  "Ø",
  "я",
  "中",
  "😀",
  "",
];

const format = (locale, options, date = JULY) => new Intl.DateTimeFormat(locale, options).format(date);
const sorted = (locale, options) => WORDS.toSorted((left, right) => left.localeCompare(right, locale, options));

/** Node.js supports what `run` does. A pack must throw an error that mentions `remedy`. */
function refused(remedy, run) {
  try {
    const value = run();
    return "forebayEngine" in globalThis ? `returned ${value}` : true;
  } catch (error) {
    return error.message.includes(remedy) || error.message;
  }
}

/** Hides a locale from the build. */
const computed = (...subtags) => subtags.join("-");

const CZECH = computed("cs", "CZ");
const TURKISH = computed("tr", "TR");

const atBuildTime = new Intl.NumberFormat("de-DE", { style: "percent" });

export default {
  "a date in another locale and zone": () => JULY.toLocaleDateString("de-DE", { timeZone: "Europe/Berlin" }),
  "a currency in another locale": () => (1234.5).toLocaleString("de-DE", { style: "currency", currency: "EUR" }),
  "a formatter from top-level code": () => atBuildTime.format(0.256),
  defaults: () => [
    JULY.toLocaleString(),
    JULY.toLocaleDateString(),
    JULY.toLocaleTimeString([], { hour: "2-digit", minute: "2-digit" }),
    JULY.toLocaleString("default", { month: "long" }),
    new Date(NaN).toLocaleString(),
    [1234.5678, 12345678901234567890n, null, JULY, new Uint16Array([1000])].toLocaleString("de-DE"),
    Intl.DateTimeFormat().resolvedOptions(),
    Intl.NumberFormat() instanceof Intl.NumberFormat,
  ],
  "date styles": () =>
    ["full", "long", "medium", "short"].flatMap((style) =>
      ["en-US", "sv-SE"].map((locale) =>
        format(locale, { dateStyle: style, timeStyle: style, timeZone: "US/Pacific" }),
      ),
    ),
  "hour cycles": () =>
    [{ hour12: false }, { hour12: true }, { hourCycle: "h11" }, { hourCycle: "h23" }].map((cycle) =>
      format("en", { ...cycle, hour: "numeric", minute: "numeric" }, 0),
    ),
  "date parts": () => {
    const fields = { era: "short", weekday: "long", year: "numeric", month: "short", day: "2-digit" };
    const time = { hour: "numeric", minute: "numeric", second: "numeric", fractionalSecondDigits: 2 };
    return new Intl.DateTimeFormat("en-US", { ...fields, ...time }).formatToParts(JULY);
  },
  "zone names": () =>
    ["UTC", "America/New_York", "asia/kolkata", "Australia/Lord_Howe", "Etc/GMT+5"].flatMap((timeZone) =>
      ["short", "long", "shortOffset", "longOffset"].map((timeZoneName) => format("en", { timeZone, timeZoneName })),
    ),
  "transitions, and dates outside the table": () =>
    ["2026-03-08T06:59:59.999Z", "2026-03-08T07:00Z", "1800-01-01", "2500-07-01", "9999-12-31", -8.64e15, 8.64e15].map(
      (date) => new Date(date).toLocaleString("en-US", { timeZone: "America/New_York", timeZoneName: "longOffset" }),
    ),
  "date ranges": () =>
    [0, 36e5, 864e5, 4e9, 4e10].map((length) =>
      new Intl.DateTimeFormat("en", { dateStyle: "medium", timeStyle: "short" }).formatRange(JULY, +JULY + length),
    ),
  numbers: () =>
    [
      {},
      { style: "currency", currency: "JPY", currencySign: "accounting" },
      { style: "currency", currency: "usd", currencyDisplay: "name" },
      { style: "currency", currency: "USD", notation: "compact" },
      { style: "unit", unit: "kilometer-per-hour", unitDisplay: "long" },
      { style: "percent", signDisplay: "exceptZero", maximumFractionDigits: 1 },
      { notation: "engineering" },
      { maximumSignificantDigits: 2, roundingMode: "halfEven" },
    ].map((options) =>
      [0, -0, 1, 1.005, -1250, 999_999, 1e21, NaN, -Infinity, "0.1000000000000000055"].map(
        new Intl.NumberFormat("en", options).format,
      ),
    ),
  plurals: () => [1, 2, 3, 11, 22].map((number) => new Intl.PluralRules("en", { type: "ordinal" }).select(number)),
  "relative times": () =>
    [-2, -1, 0, 1.5, 1000].map((days) =>
      new Intl.RelativeTimeFormat("de-DE", { numeric: "auto" }).format(days, "days"),
    ),
  lists: () => [0, 1, 2, 5].map((length) => new Intl.ListFormat("en").format(WORDS.slice(0, length))),
  "display names": () => ["US", "AT"].map((code) => new Intl.DisplayNames(["de-DE"], { type: "region" }).of(code)),
  locales: () => {
    const locale = new Intl.Locale("EN-us", { hourCycle: "h23", numeric: true });
    const derived = [locale.maximize(), locale.minimize()].map(String);
    return [`${locale}`, locale.region, locale.numeric, derived, Intl.getCanonicalLocales(["IW", "ZH-hant-tw"])];
  },
  sorting: () => [
    sorted(),
    sorted("sv-SE"),
    sorted(undefined, { numeric: true, sensitivity: "base" }),
    sorted("en", { caseFirst: "upper", ignorePunctuation: true }),
    ["base", "accent", "case"].map((sensitivity) => "a".localeCompare("Á", "en", { sensitivity })),
    "é".localeCompare("e\u0301"),
  ],
  graphemes: () => [...new Intl.Segmenter().segment("e\u0301🇩🇪👨‍👩‍👧\r\n")],
  case: () => ["Iıİi".toLocaleLowerCase(TURKISH), "iß".toLocaleUpperCase(TURKISH), "i".toLocaleUpperCase()],
  "invalid arguments": () =>
    [
      () => format("en", { timeZone: "Mars/Olympus" }),
      () => format("en_US"),
      () => format("en", { dateStyle: "long", hour: "numeric" }),
      () => format("en", {}, NaN),
      () => (1).toLocaleString("en", { style: "currency" }),
      () => (1).toLocaleString("en", { maximumFractionDigits: 101 }),
    ].map(attempt),
  "what a pack lacks is an error": () => [
    refused("pack.toml", () => format(computed("pl", "PL"))),
    refused("pack.toml", () => (1).toLocaleString([computed("de", "CH"), "en"])),
    refused("pack.toml", () => (1).toLocaleString("en", { numberingSystem: "arab" })),
    refused("pack.toml", () => "a".localeCompare("b", CZECH)),
    refused("pack.toml", () => format("en", { calendar: "hebrew" })),
    refused("shortOffset", () => format("en", { timeZoneName: "longGeneric" })),
    refused("U+10400", () => "\u{10400}".localeCompare("a")),
  ],
};
