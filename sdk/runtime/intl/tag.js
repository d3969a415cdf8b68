// Parses and prints Unicode locale identifiers, such as `zh-Hant-TW-u-nu-hanidec`.

const TAG = new RegExp(
  "^([a-z]{2,3}|[a-z]{5,8})(?:-([a-z]{4}))?(?:-([a-z]{2}|\\d{3}))?((?:-(?:[a-z\\d]{5,8}|\\d[a-z\\d]{3}))*)" +
    "((?:-[a-wyz\\d](?:-[a-z\\d]{2,8})+)*)(-x(?:-[a-z\\d]{1,8})+)?$",
);

export function parseTag(text) {
  const match = TAG.exec(text.toLowerCase());
  if (!match) throw new RangeError("Incorrect locale information provided");
  const [, language, script, region, variants, extensions, privateUse = ""] = match;
  const tag = {
    language,
    script: script && script[0].toUpperCase() + script.slice(1),
    region: region?.toUpperCase(),
    variants: variants.split("-").sort().join("-"),
    keywords: {},
    otherExtensions: [],
    privateUse,
  };
  for (const extension of extensions ? extensions.split(/(?=-\w-)/) : []) {
    if (!/^-u-\w\w\b/.test(extension)) tag.otherExtensions.push(extension);
    else
      for (const [, key, value] of extension.matchAll(/-(\w\w)\b((?:-\w{3,})*)/g)) tag.keywords[key] ??= value.slice(1);
  }
  return tag;
}

export const baseName = ({ language, script, region, variants }) =>
  `${language}${script ? `-${script}` : ""}${region ? `-${region}` : ""}${variants}`;

export function printKeywords(keywords) {
  let text = "";
  for (const key of Object.keys(keywords).sort()) {
    const value = keywords[key];
    text += value === "" || value === "true" ? `-${key}` : `-${key}-${value}`;
  }
  return text && `-u${text}`;
}

export const printTag = (tag) =>
  baseName(tag) + [...tag.otherExtensions, printKeywords(tag.keywords)].sort().join("") + tag.privateUse;
