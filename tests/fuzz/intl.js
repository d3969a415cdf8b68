// Compares the `Intl` of packs with that of Node.js, on random locales, options and values. Run by
// `make campaign NAME=intl`.
//
// Usage: node intl.js RUNTIME_DIRECTORY [CASES_PER_SUBJECT [LOCALE,... [SUBJECT,...]]]
// The directory is a copy of sdk/runtime with its packages installed. The runtime runs in V8 here,
// which is fast enough for many cases; tests/packs/ts-oracle covers it in the sandbox. A case may be refused with an
// error that names the pack. Any other difference fails the run.

const { createRequire } = require("node:module");
const { resolve } = require("node:path");
const { createContext, runInContext } = require("node:vm");

process.env.TZ = "UTC";

const LOCALES = `en,en-US,en-GB,en-CA,en-IN,en-AU,de,de-DE,de-AT,de-CH,fr-FR,fr-CA,es-ES,es-MX,pt-BR,pt-PT,it-IT,nl-NL,
  sv-SE,da-DK,nb-NO,fi-FI,pl-PL,cs-CZ,hu-HU,ro-RO,el-GR,tr-TR,ru-RU,uk-UA,he-IL,ar-EG,hi-IN,th-TH-u-ca-gregory,vi-VN,
  id-ID,ja-JP,ko-KR,zh-CN,zh-TW`;
const EXAMPLES_MAX = 12;

const [directory, cases = 20_000, localeList = LOCALES, only] = process.argv.slice(2);
const locales = localeList.split(/,\s*/);

let state = Number(process.env.SEED ?? 1);
console.log(`SEED=${state}`);
const random = (limit) => Math.floor(((state = (state * 48_271) % 0x7fff_ffff) / 0x7fff_ffff) * limit);
const pick = (items) => items[random(items.length)];
const repeat = (length, create) => Array.from({ length }, create);

/** Sets each option with a probability of one in `odds`. */
const some = (odds, choices) =>
  Object.fromEntries(Object.entries(choices).flatMap(([name, values]) => (random(odds) ? [] : [[name, pick(values)]])));

const WIDTHS = ["long", "short", "narrow"];
const PADDINGS = ["numeric", "2-digit"];
const STYLES = ["full", "long", "medium", "short"];
const ZONES = [...Intl.supportedValuesOf("timeZone"), "UTC", "Asia/Kolkata", "europe/kyiv", "US/Pacific", "Etc/GMT+5"];
const CHARACTERS = [
  "aAbBcChHsSzZyYiIoOeElLdD 0129-_.,'/",
  "aAáÁàäÄåÅæÆeéÉèêoöÖøØœuüÜsSßcçčnñłlđdıİiậâơưﬁf½12²",
  "еЕёЁиИйЙіїґгαΑάβσςאבגابتأकखिीกขเแ่あアかがカー中文日本語한국어😀👍🏽🇩🇪€$",
].map((text) => [...text]);

const instant = () =>
  pick([0, 1.5e12, 1.5e12, 1.7e12, -2e12, 4e12, 2e14, -7e13]) + random(7e5) * pick([1e6, 36e5, 999_983]);
const number = () =>
  pick([1, 1, -1]) *
  pick([random(30), random(1e4) / 1e3, random(1e6) / 100, random(1e4) * 10 ** (random(22) - 8), 999_999.5]);
const text = (characters) => repeat(1 + random(3), () => pick(characters)).join("");

function dateOptions() {
  const fields = random(4)
    ? {
        ...some(2, {
          year: PADDINGS,
          month: [...PADDINGS, ...WIDTHS],
          day: PADDINGS,
          hour: PADDINGS,
          minute: PADDINGS,
        }),
        ...some(4, { weekday: WIDTHS, second: PADDINGS, timeZoneName: ["short", "long", "shortOffset", "longOffset"] }),
        ...some(12, { era: WIDTHS, dayPeriod: WIDTHS, fractionalSecondDigits: [1, 2, 3] }),
      }
    : some(2, { dateStyle: STYLES, timeStyle: STYLES });
  return {
    ...fields,
    ...some(5, { hour12: [true, false], hourCycle: ["h11", "h12", "h23", "h24"] }),
    timeZone: pick(ZONES),
  };
}

const numberOptions = () => ({
  ...pick([
    {},
    { style: "percent" },
    { style: "currency", currency: pick(["USD", "EUR", "JPY", "gbp", "BTC"]) },
    { style: "currency", currency: pick(Intl.supportedValuesOf("currency")) },
    { style: "unit", unit: pick([...Intl.supportedValuesOf("unit"), "kilometer-per-hour"]) },
  ]),
  ...some(3, { unitDisplay: WIDTHS, currencyDisplay: ["code", "name", "narrowSymbol"], compactDisplay: ["long"] }),
  ...some(6, {
    notation: ["compact", "compact", "scientific", "engineering"],
    currencySign: ["accounting"],
    signDisplay: ["never", "always", "exceptZero", "negative"],
    useGrouping: [true, false, "min2"],
    minimumFractionDigits: [0, 1, 2],
    maximumFractionDigits: [0, 2, 5],
  }),
  ...some(12, {
    minimumIntegerDigits: [2, 5],
    minimumSignificantDigits: [1, 3],
    maximumSignificantDigits: [3, 5],
    roundingMode: ["ceil", "floor", "expand", "trunc", "halfCeil", "halfFloor", "halfTrunc", "halfEven"],
    trailingZeroDisplay: ["stripIfInteger"],
  }),
});

const json = (...values) => values.map((value) => JSON.stringify(value)).join(", ");
const create = (name, options) => `new Intl.${name}(${json(pick(locales), options)})`;

/** Each returns a random expression. */
const SUBJECTS = {
  dates: () => `${create("DateTimeFormat", dateOptions())}.${pick(["format", "formatToParts"])}(${instant()})`,
  dateOptions() {
    // The fields are left out, because V8 mistakes letters in a pattern's text, such as the German "um", for fields.
    const names = ["locale", "calendar", "numberingSystem", "timeZone", "hourCycle", "hour12", "dateStyle"];
    return `JSON.stringify(${create("DateTimeFormat", dateOptions())}.resolvedOptions(), ${json(names)})`;
  },
  dateMethods(options = dateOptions()) {
    // If the method adds the hour itself, V8 counts from 0 or from 1 as the locale does, whatever the hour cycle says.
    if (!options.hour && !options.timeStyle) {
      delete options.hourCycle;
      if (options.hour12) delete options.hour12;
    }
    return `new Date(${instant()}).toLocale${pick(["", "Date", "Time"])}String(${json(pick(locales), options)})`;
  },
  dateRanges(start = instant()) {
    const end = start + random(30) * pick([1e3, 6e4, 36e5, 864e5, 3e9]);
    const options = pick([
      dateOptions(),
      some(2, { dateStyle: STYLES, timeStyle: STYLES, timeZone: ZONES }),
      some(2, { year: PADDINGS, month: WIDTHS, day: PADDINGS, weekday: WIDTHS, timeZone: ZONES }),
      { hour: pick(PADDINGS), minute: pick(PADDINGS), ...some(2, { timeZoneName: ["short"], timeZone: ZONES }) },
    ]);
    return `${create("DateTimeFormat", options)}.formatRange(${start}, ${end})`;
  },
  zones() {
    const options = { timeZone: pick(ZONES), timeZoneName: pick(["short", "long", "longOffset"]), hour: "numeric" };
    return `${create("DateTimeFormat", options)}.format(${Date.UTC(1880 + random(240), 0, random(366), random(24))})`;
  },
  numbers: () => `${create("NumberFormat", numberOptions())}.${pick(["format", "formatToParts"])}(${number()})`,
  numberOptions() {
    // V8 misreports these two in some combinations.
    const options = { ...numberOptions(), currencySign: undefined, trailingZeroDisplay: undefined };
    return `${create("NumberFormat", options)}.resolvedOptions()`;
  },
  plurals() {
    const options = some(3, { type: ["ordinal"], minimumFractionDigits: [1] });
    return `${create("PluralRules", options)}.select(${pick([number(), random(200)])})`;
  },
  relativeTimes() {
    const values = json(
      pick([number(), random(7) - 3]),
      pick(["year", "quarters", "month", "week", "days", "hour", "second"]),
    );
    return `${create("RelativeTimeFormat", some(2, { style: WIDTHS, numeric: ["auto"] }))}.formatToParts(${values})`;
  },
  lists() {
    const items = repeat(random(6), () => pick(["a", "Isla", "hielo", "ocho", "11", "אב"]));
    const options = some(2, { style: WIDTHS, type: ["disjunction", "unit"] });
    return `${create("ListFormat", options)}.formatToParts(${json(items)})`;
  },
  names() {
    const [type, codes] = pick([
      ["region", ["DE", "US", "419", "QQ", "UK", "gb"]],
      ["language", ["de", "en-GB", "pt-BR", "zh-Hant", "fil", "iw", "xx"]],
      ["currency", ["USD", "eur", "BTC"]],
      ["script", ["Latn", "Hans"]],
    ]);
    const options = { type, ...some(2, { style: WIDTHS, fallback: ["none"], languageDisplay: ["standard"] }) };
    return `${create("DisplayNames", options)}.of(${json(pick(codes))})`;
  },
  collation(characters = pick(CHARACTERS)) {
    const options = {
      ...some(2, { sensitivity: ["base", "accent", "case"], numeric: [true] }),
      ...some(6, { caseFirst: ["upper", "lower"], ignorePunctuation: [true] }),
    };
    return `${json(repeat(12, () => text(characters)))}.sort(${create("Collator", options)}.compare)`;
  },
  graphemes: () => `[...${create("Segmenter", {})}.segment(${json(text(CHARACTERS[2]) + text(CHARACTERS[2]))})]`,
};

async function loadRuntime() {
  const { build } = createRequire(resolve(directory, "build.js"))("esbuild");
  const { FEATURES } = await import(resolve(directory, "features.js"));
  const { intlData } = await import(resolve(directory, "intl/extract/index.js"));
  const features = Object.keys(FEATURES).filter((name) => /^(intl|locale)\b/.test(name));
  const code = 'timeZone formatRange unit "currency" "kilometer-per-hour" "language" "region" "script"';
  const { plugin, setPack } = intlData(locales, resolve(directory, "intl-cache"));
  setPack({ code, files: [] });
  const { outputFiles } = await build({
    stdin: {
      contents: features.map((name) => `import "./features/${name}.js";`).join(""),
      resolveDir: resolve(directory),
    },
    plugins: [plugin],
    bundle: true,
    write: false,
  });
  const context = createContext();
  runInContext(`"use strict";${outputFiles[0].text}`, context);
  return context;
}

function evaluate(expression, context) {
  try {
    return JSON.stringify(runInContext(expression, context));
  } catch (error) {
    return / (a|this) pack\b/.test(error.message) ? "refused" : error.name;
  }
}

loadRuntime().then((pack) => {
  const node = createContext();
  for (const subject of only?.split(",") ?? Object.keys(SUBJECTS)) {
    const counts = { same: 0, refused: 0, different: 0 };
    for (const expression of repeat(cases, () => SUBJECTS[subject]())) {
      const actual = evaluate(expression, pack);
      // Some of the refused cases would abort V8.
      const expected = actual === "refused" ? undefined : evaluate(expression, node);
      const outcome = actual === "refused" ? actual : actual === expected ? "same" : "different";
      counts[outcome] += 1;
      if (outcome !== "different" || counts.different > EXAMPLES_MAX) continue;
      console.log(`${expression}\n  pack: ${actual}\n  node: ${expected}`);
      process.exitCode = 1;
    }
    console.log(subject, counts);
  }
});
