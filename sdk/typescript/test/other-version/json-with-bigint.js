// Stands for a version of the package that has the line to which the shortcut is added, but gives other results.

export function JSONParse(text, reviver) {
  let reviverFailed = false;
  return reviverFailed || JSON.parse(text, reviver);
}
