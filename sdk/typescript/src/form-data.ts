// `FormData`, and its `multipart/form-data` encoding (RFC 7578).
//
// sdk/runtime/features/blob.js installs it as a global. The encoded form is a list of *parts* (see parts.ts), so a file
// that is in the host's object store is sent without being read.

import { PartsBlob, PartsFile, isForeignBlob } from "./blob.js";
import { urlDecode } from "./fields.js";
import { EXTRACT, type Extracted, type Part, readParts } from "./parts.js";
import { codec, decodeBody, decodeLatin1, encode, encodeLatin1, toText } from "./text.js";

type Value = string | PartsFile;
type Entry = [name: string, value: Value];

/** A file's name, or the options of the `form-data` package, which resolves to this class. */
type FileOptions = string | { filename?: string; contentType?: string };

function toEntry(name: unknown, value: unknown, fileOptions: FileOptions | undefined): Entry {
  const filename = typeof fileOptions === "object" ? fileOptions?.filename : fileOptions;
  const type = typeof fileOptions === "object" ? fileOptions?.contentType : undefined;
  // The standard turns bytes into text, which corrupts them.
  if (ArrayBuffer.isView(value) || value instanceof ArrayBuffer) value = new PartsBlob([value]);
  if (!(value instanceof PartsBlob)) {
    if (fileOptions !== undefined || isForeignBlob(value)) {
      throw new TypeError("the file of a form must be bytes or a global Blob");
    }
    return [toText(name), toText(value)];
  }
  const file = value instanceof PartsFile ? value : undefined;
  if (file && fileOptions === undefined) return [toText(name), file];
  const options = { type: type ?? value.type, lastModified: file?.lastModified };
  return [toText(name), new PartsFile([value], filename ?? file?.name ?? "blob", options)];
}

/** @internal */
export class PartsFormData {
  #entries: Entry[] = [];

  constructor(form?: unknown) {
    if (form !== undefined) throw new TypeError("FormData takes no argument: add fields with `append`");
  }

  append(name: string, value: unknown, options?: FileOptions): void {
    this.#entries.push(toEntry(name, value, options));
  }

  set(name: string, value: unknown, options?: FileOptions): void {
    const entry = toEntry(name, value, options);
    const position = this.#entries.findIndex(([other]) => other === entry[0]);
    this.delete(name);
    this.#entries.splice(position < 0 ? this.#entries.length : position, 0, entry);
  }

  delete(name: string): void {
    this.#entries = this.#entries.filter(([other]) => other !== toText(name));
  }

  get(name: string): Value | null {
    return this.getAll(name)[0] ?? null;
  }

  getAll(name: string): Value[] {
    name = toText(name);
    return this.#entries.filter(([other]) => other === name).map(([, value]) => value);
  }

  has(name: string): boolean {
    return this.get(name) !== null;
  }

  *entries(): Generator<Entry> {
    for (let index = 0; index < this.#entries.length; index++) yield [...this.#entries[index]];
  }

  *keys(): Generator<string> {
    for (const [name] of this) yield name;
  }

  *values(): Generator<Value> {
    for (const [, value] of this) yield value;
  }

  forEach(callback: (value: Value, name: string, form: this) => void, receiver?: unknown): void {
    for (const [name, value] of this) callback.call(receiver, value, name, this);
  }

  [Symbol.iterator](): Generator<Entry> {
    return this.entries();
  }

  /**
   * Encodes the form. The boundary is a digest of the content, so it is the same each time that the flow runs, and the
   * content cannot contain it. For a part in the object store, the digest covers only its ID, which whoever supplied
   * the bytes could not know.
   */
  [EXTRACT](): Extracted {
    const sections = this.#entries.map(toSection);
    const content = sections.flat().map((part) => ("id" in part ? encode(JSON.stringify(part)) : part));
    const boundary = `forebay-${codec.fingerprint(readParts(content))}`;
    const [opening, lineBreak] = [encode(`--${boundary}\r\n`), encode("\r\n")];
    const parts = [...sections.flatMap((section) => [opening, ...section, lineBreak]), encode(`--${boundary}--\r\n`)];
    return { parts, type: `multipart/form-data; boundary=${boundary}` };
  }

  get [Symbol.toStringTag](): string {
    return "FormData";
  }
}

const withCrLf = (text: string) => text.replace(/\r\n?|\n/g, "\r\n");
const quote = (text: string) => `"${text.replace(/["\r\n]/g, encodeURIComponent)}"`;

function toSection([name, value]: Entry): Part[] {
  const disposition = `Content-Disposition: form-data; name=${quote(withCrLf(name))}`;
  if (typeof value === "string") return [encode(`${disposition}\r\n\r\n${withCrLf(value)}`)];
  const { parts, type } = value[EXTRACT]();
  const head = `${disposition}; filename=${quote(value.name)}\r\nContent-Type: ${type || "application/octet-stream"}`;
  return [encode(`${head}\r\n\r\n`), ...parts];
}

/** @internal */
export function parseFormData(bytes: Uint8Array, type: string): PartsFormData {
  const form = new PartsFormData();
  const boundary = /^multipart\/form-data\s*;/i.test(type) && parameterOf(type, "boundary");
  if (boundary) {
    for (const section of sectionsOf(bytes, boundary)) appendSection(form, section);
  } else if (/^application\/x-www-form-urlencoded\s*(;|$)/i.test(type)) {
    const unescapeBytes = (text: string) => encodeLatin1(text.replace(/%[\da-f]{2}/gi, unescape));
    const decodeComponent = (text: string) => decodeBody(unescapeBytes(text), { declaredType: () => type });
    for (const [name, value] of urlDecode(decodeLatin1(bytes), decodeComponent)) form.append(name, value);
  } else {
    throw new TypeError("the content type of a form must be multipart/form-data or application/x-www-form-urlencoded");
  }
  return form;
}

const malformed = () => new TypeError("Failed to parse body as FormData.");

function parameterOf(header: string, name: string): string | undefined {
  for (const [, key, quoted, bare] of header.matchAll(/;\s*([\w*-]+)\s*=\s*(?:"((?:\\"(?!;|$)|[^"])*)"|([^\s;]*))/g)) {
    if (key.toLowerCase() === name) return quoted?.replaceAll('\\"', '"') ?? bare;
  }
}

function* sectionsOf(bytes: Uint8Array, boundary: string): Generator<Uint8Array> {
  const delimiter = `\r\n--${boundary}`;
  // The first delimiter needs no line break. Positions in `text` are therefore two ahead of those in `bytes`.
  const text = `\r\n${decodeLatin1(bytes)}`;
  for (let position = text.indexOf(delimiter); position >= 0; ) {
    const start = position + delimiter.length;
    if (text.startsWith("--", start)) return;
    position = text.indexOf(delimiter, start);
    if (position >= 0) yield bytes.subarray(start - 2, position - 2);
  }
  throw malformed();
}

function appendSection(form: PartsFormData, section: Uint8Array): void {
  // 13 is a carriage return. Two of them, two bytes apart, end the headers.
  const isBlankLine = (byte: number, index: number) => byte === 13 && section[index - 2] === 13;
  const end = section.findIndex(isBlankLine);
  const head = codec.decode(section.subarray(0, Math.max(end, 0)));
  const header = (name: string) => new RegExp(`^${name}:[ \\t]*(.*)`, "im").exec(head)?.[1];
  const parameter = (name: string) =>
    parameterOf(header("content-disposition") ?? "", name)?.replace(/%(22|0D|0A)/g, unescape);
  const name = parameter("name");
  if (name === undefined) throw malformed();
  const extended = /^utf-8'[^']*'(.*)/i.exec(parameter("filename*") ?? "");
  const filename = extended ? decodeURIComponent(extended[1]) : parameter("filename");
  const type = header("content-type") ?? "text/plain";
  let content = section.subarray(end + 2);
  if (/^base64/i.test(header("content-transfer-encoding") ?? "")) content = encodeLatin1(atob(decodeLatin1(content)));
  if (filename === undefined) form.append(name, decodeBody(content, { declaredType: () => type }));
  else form.append(name, new PartsFile([content], filename, { type }));
}
