// Scans text eight bytes at a time. A loop over single bytes costs about as much fuel per byte as these do per word.
//
// This file is included by quickjs.c, after cutils.h.

#ifndef FOREBAY_SCAN_H
#define FOREBAY_SCAN_H

_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "the first byte of a word must be its lowest");

#define WORD_BYTES 8

// A word in which every byte has the given value.
#define EVERY_BYTE(value) (UINT64_C(0x0101010101010101) * (value))

// Returns the number of ASCII characters at the start of `text`.
static inline size_t count_leading_ascii(const uint8_t *text, size_t length)
{
    size_t count = 0;
    while (count + WORD_BYTES <= length && !(get_u64(text + count) & EVERY_BYTE(0x80)))
        count += WORD_BYTES;
    while (count < length && text[count] < 0x80)
        count++;
    return count;
}

// A character is verbatim if it is ASCII, and stands for itself in a JSON string.
static inline bool is_verbatim(uint32_t c)
{
    return c >= ' ' && c < 0x80 && c != '"' && c != '\\';
}

// Returns 0 if all bytes of `word` are verbatim. Otherwise, the lowest set bit is in the first byte that is not.
//
// Subtracting n from an ASCII byte sets its high bit only if it is below n, and XOR turns the test for a character
// into one for being below 1. The borrow may mark later bytes by mistake, but never an earlier one.
static inline uint64_t mark_non_verbatim(uint64_t word)
{
    uint64_t controls = word - EVERY_BYTE(' ');
    uint64_t quotes = (word ^ EVERY_BYTE('"')) - EVERY_BYTE(1);
    uint64_t backslashes = (word ^ EVERY_BYTE('\\')) - EVERY_BYTE(1);
    return (word | controls | quotes | backslashes) & EVERY_BYTE(0x80);
}

// Returns the address of the first byte that is not verbatim, or else `end`.
static inline const uint8_t *skip_verbatim(const uint8_t *p, const uint8_t *end)
{
    for (; end - p >= WORD_BYTES; p += WORD_BYTES) {
        uint64_t marks = mark_non_verbatim(get_u64(p));
        if (marks)
            return p + (unsigned)ctz64(marks) / 8;
    }
    while (p < end && is_verbatim(*p))
        p++;
    return p;
}

#endif
