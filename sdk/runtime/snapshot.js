// Replaces the initial memory of a WebAssembly module.
//
// engine.js uses this to store the engine's memory after a pack's top-level code has run. The binary format is that of
// https://webassembly.github.io/spec/core/binary/modules.html.

const HEADER_BYTES = 8;
const SECTION = { memory: 5, data: 11, dataCount: 12 };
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

/** Returns a copy of `module` that starts with the contents of `memory`. */
export function withMemory(module, memory) {
  const { count, section: data } = dataSection(memory);
  const replacements = {
    // There is one memory, and it has no maximum size.
    [SECTION.memory]: Buffer.from([1, 0, ...number(memory.length / PAGE_BYTES)]),
    [SECTION.data]: data,
    [SECTION.dataCount]: Buffer.from(number(count)),
  };
  const parts = [module.subarray(0, HEADER_BYTES)];
  for (const section of sections(module)) {
    const contents = replacements[section.id] ?? section.contents;
    parts.push(Buffer.from([section.id, ...number(contents.length)]), contents);
  }
  return Buffer.concat(parts);
}

/** Returns the number of segments, and the section that holds them. */
function dataSection(memory) {
  const words = new Int32Array(memory.buffer);
  const isEmpty = (block) => {
    // The first block is stored even if it is empty. The host keeps a pool of memories, and when one passes to another
    // pack, it frees only the pages from the first data onwards. The stack comes before all other data, and would
    // otherwise stay resident in every memory that the pack has ever used.
    if (block === 0) return false;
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
  const count = segments.length;
  return { count, section: Buffer.concat([Buffer.from(number(count)), ...segments.flat()]) };
}
