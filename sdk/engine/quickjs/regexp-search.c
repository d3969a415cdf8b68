// Skips the positions at which a regular expression cannot match. libregexp.c includes this file (see
// patches/30-regexp.patch).
//
// QuickJS starts every pattern with `.*?`, so each position costs a round of backtracking, even after `^` has failed.
// Here, the first instructions of the pattern rule out most positions, and the interpreter tries the others.

// The size of the instructions for `.*?`, which `lre_compile` emits unless the pattern is sticky.
#define SEARCH_LOOP_BYTES 11
// The most instructions that are examined for one position.
#define LOOKED_AT_MAX 16

static bool range_contains(const uint8_t *pc, uint32_t c)
{
    const uint8_t *end = pc + 3 + 4 * get_u16(pc + 1);
    for (const uint8_t *pair = pc + 3; pair < end && c >= get_u16(pair); pair += 4) {
        if (c <= get_u16(pair + 2))
            return true;
    }
    return false;
}

// Returns false only if the code at `pc` fails before the character `c`, which is not the first of the text.
static bool may_start_with(const uint8_t *pc, uint32_t c, int *budget)
{
    for (; --*budget >= 0; pc += reopcode_info[*pc].size) {
        switch (*pc) {
        case REOP_char: return c == get_u16(pc + 1);
        case REOP_range: return range_contains(pc, c);
        case REOP_line_start: return false;
        case REOP_split_goto_first:
        case REOP_split_next_first:
            if (may_start_with(pc + 5 + (int)get_u32(pc + 1), c, budget))
                return true;
            break;
        case REOP_save_start:
        case REOP_save_end:
        case REOP_save_reset: break;
        default: return true;
        }
    }
    return true;
}

// Returns the first position from `p` at which the pattern may match, or else `end`. `p` is not the start of the text.
static const uint8_t *find_candidate(const uint8_t *pc, const uint8_t *p, const uint8_t *end)
{
    while (*pc == REOP_save_start)
        pc += reopcode_info[*pc].size;
    if (*pc == REOP_line_start)
        return end;
    if (*pc == REOP_char) {
        uint32_t c = get_u16(pc + 1);
        while (p < end && *p != c)
            p++;
        return p;
    }
    for (; p < end; p++) {
        int budget = LOOKED_AT_MAX;
        if (may_start_with(pc, *p, &budget))
            break;
    }
    return p;
}

// Does what `lre_exec_backtrack` does for the code of a pattern that is not sticky, in a text of 8-bit characters.
static intptr_t lre_search(REExecContext *s, uint8_t **capture, const uint8_t *code, const uint8_t *p)
{
    assert(code[0] == REOP_split_goto_first && code[SEARCH_LOOP_BYTES] == REOP_save_start);
    const uint8_t *pattern = code + SEARCH_LOOP_BYTES;
    for (;;) {
        intptr_t result = lre_exec_backtrack(s, capture, pattern, p);
        if (result != 0 || p == s->cbuf_end)
            return result;
        if (lre_poll_timeout(s))
            return LRE_RET_TIMEOUT;
        // The interpreter does not undo its captures when its last alternative fails.
        for (int i = 0; i < s->capture_count * 2; i++)
            capture[i] = NULL;
        p = find_candidate(pattern, p + 1, s->cbuf_end);
    }
}
