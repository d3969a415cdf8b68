// Reads and rewrites the sections of WebAssembly modules and components.

const HEADER_BYTES = 8;
const SECTION = { coreModule: 1, component: 4, memory: 5, data: 11 };
const PAGE_BYTES = 64 * 1024;

/** Memory is stored in blocks of this size, except for those that contain only zeros. */
const BLOCK_BYTES = 1024;

function* sections(binary) {
  for (let position = HEADER_BYTES; position < binary.length; ) {
    const id = binary[position++];
    let length = 0;
    for (let shift = 0, byte = 0x80; byte & 0x80; shift += 7) {
      byte = binary[position++];
      length |= (byte & 0x7f) << shift;
    }
    yield { id, contents: binary.subarray(position, position + length) };
    position += length;
  }
}

/** Encodes a natural number in LEB128, so that it is valid both as a signed and as an unsigned integer. */
function number(value) {
  return value < 0x40 ? [value] : [(value & 0x7f) | 0x80, ...number(value >>> 7)];
}

/** Returns a copy of `binary` in which each section has the contents that `replace` returns for it, if any. */
function rewrite(binary, replace) {
  const parts = [binary.subarray(0, HEADER_BYTES)];
  for (const section of sections(binary)) {
    const contents = replace(section) ?? section.contents;
    parts.push(Buffer.from([section.id, ...number(contents.length)]), contents);
  }
  return Buffer.concat(parts);
}

/** Returns the core modules of a component in groups: its own, and then those of each nested component. */
export function coreModules(component) {
  const all = [...sections(component)];
  const contents = (wanted) => all.filter(({ id }) => id === wanted).map((section) => section.contents);
  return [contents(SECTION.coreModule), ...contents(SECTION.component).flatMap(coreModules)];
}

/** Returns a copy of `component` in which `module`, one of its `coreModules`, starts with the contents of `memory`. */
export function withMemory(component, module, memory) {
  const isWithin = ({ byteOffset: start, length }) => module.byteOffset >= start && module.byteOffset < start + length;
  return rewrite(component, ({ id, contents }) => {
    if (!isWithin(contents)) return undefined;
    if (id === SECTION.component) return withMemory(contents, module, memory);
    return rewrite(contents, ({ id }) => {
      // There is one memory, and it has no maximum size.
      if (id === SECTION.memory) return Buffer.from([1, 0, ...number(memory.length / PAGE_BYTES)]);
      return id === SECTION.data ? dataSection(memory) : undefined;
    });
  });
}

function dataSection(memory) {
  const words = new Int32Array(memory.buffer);
  const isEmpty = (block) => {
    for (let index = block / 4; index < (block + BLOCK_BYTES) / 4; index++) if (words[index] !== 0) return false;
    return true;
  };
  const segments = [];
  for (let start = 0; start < memory.length; start += BLOCK_BYTES) {
    let end = start;
    while (end < memory.length && !isEmpty(end)) end += BLOCK_BYTES;
    if (end === start) continue;
    // An active segment, whose offset is the expression `i32.const START; end`.
    const header = Buffer.from([0, 0x41, ...number(start), 0x0b, ...number(end - start)]);
    segments.push([header, memory.subarray(start, end)]);
    start = end;
  }
  return Buffer.concat([Buffer.from(number(segments.length)), ...segments.flat()]);
}
