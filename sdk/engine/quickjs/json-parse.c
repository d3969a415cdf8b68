// A fast path for `JSON.parse` without a reviver. This file is included by quickjs.c (see patches/10-json.patch).
//
// QuickJS copies every string through a growing buffer, changes an object's shape for every property, and calls
// `strtod` for every number. This reader collects the members of an object or an array on a stack, and then creates it
// at its final size. It expects an object to have the same keys as the previous one in the same place, so that the
// records of a list share a shape without any lookup.
//
// It runs no JavaScript and reports no errors. It declines invalid text, duplicate keys and deep nesting, and also when
// the stack is exhausted. QuickJS's own parser then starts again from the beginning. In a pack, an allocation never
// fails: exhausting the memory ends the call (see src/memory.rs).
//
// A function that reads takes the position in the text, and returns the position after what it has read, or NULL to
// decline. The text ends with a NUL, which no rule accepts, so reading single bytes needs no other bounds check.

#include "scan.h"

// The deepest nesting of arrays and objects that is read here.
#define READER_DEPTH_MAX 64
// The initial capacity of the reader's stacks, which small documents never exceed.
#define READER_STACK_MIN 48
// The number of shapes that are remembered. A collision only costs a wrong guess.
#define READER_GUESSES 32
// The most digits that always fit in a `uint64_t`.
#define SIGNIFICAND_DIGITS_MAX 19
// The longest integer that becomes a `BigInt` here. A much longer one would throw.
#define BIG_INT_DIGITS_MAX 100

// What becomes of an integer beyond `Number.MAX_SAFE_INTEGER`.
typedef enum { LARGE_INTEGERS_ROUNDED, LARGE_INTEGERS_EXACT } JSONLargeIntegers;

typedef struct {
    JSContext *ctx;
    const uint8_t *end;
    JSONLargeIntegers large_integers;
    int depth;
    // The values and keys of the arrays and objects that are still open. The reader owns them, so a function that
    // declines has nothing to clean up.
    JSValue *values;
    int value_count, value_capacity;
    JSAtom *keys;
    int key_count, key_capacity;
    // The shape of the latest object in each place, or NULL. A place is the key of the nearest enclosing property.
    JSShape *guesses[READER_GUESSES];
} JSONReader;

static const uint8_t *read_json_value(JSONReader *r, const uint8_t *p, JSAtom place);

// Takes ownership of `value`, which may be an exception.
static inline bool reader_push_value(JSONReader *r, JSValue value)
{
    if (JS_IsException(value))
        return false;
    if (unlikely(r->value_count == r->value_capacity)) {
        int needed = max_int(r->value_count + 1, READER_STACK_MIN);
        if (js_resize_array(r->ctx, (void **)&r->values, sizeof(JSValue), &r->value_capacity, needed)) {
            JS_FreeValue(r->ctx, value);
            return false;
        }
    }
    r->values[r->value_count++] = value;
    return true;
}

// Takes ownership of `key`, which is JS_ATOM_NULL if it could not be created.
static bool reader_push_key(JSONReader *r, JSAtom key)
{
    if (key == JS_ATOM_NULL)
        return false;
    if (unlikely(r->key_count == r->key_capacity)) {
        int needed = max_int(r->key_count + 1, READER_STACK_MIN);
        if (js_resize_array(r->ctx, (void **)&r->keys, sizeof(JSAtom), &r->key_capacity, needed)) {
            JS_FreeAtom(r->ctx, key);
            return false;
        }
    }
    r->keys[r->key_count++] = key;
    return true;
}

static void reader_drop_keys(JSONReader *r, int first_key)
{
    while (r->key_count > first_key)
        JS_FreeAtom(r->ctx, r->keys[--r->key_count]);
}

static inline const uint8_t *skip_json_space(const uint8_t *p)
{
    // The first comparison is the only one that compact text needs.
    while (*p <= ' ' && (*p == ' ' || *p == '\n' || *p == '\r' || *p == '\t'))
        p++;
    return p;
}

// Reads what follows a backslash.
static const uint8_t *read_json_escape(const uint8_t *p, uint32_t *c)
{
    switch (*p) {
    case '"':
    case '\\':
    case '/': *c = *p; return p + 1;
    case 'b': *c = '\b'; return p + 1;
    case 'f': *c = '\f'; return p + 1;
    case 'n': *c = '\n'; return p + 1;
    case 'r': *c = '\r'; return p + 1;
    case 't': *c = '\t'; return p + 1;
    case 'u':
        *c = 0;
        for (int i = 1; i <= 4; i++) {
            int digit = from_hex(p[i]);
            if (digit < 0)
                return NULL;
            *c = *c << 4 | digit;
        }
        return p + 5;
    default:
        return NULL;
    }
}

// Reads a character of a string that is not verbatim.
static const uint8_t *read_json_character(const uint8_t *p, uint32_t *c)
{
    if (*p == '\\')
        return read_json_escape(p + 1, c);
    // A control character or an invalid sequence takes only one byte. QuickJS decodes surrogates, but UTF-8 has none.
    const uint8_t *next;
    *c = utf8_decode(p, &next);
    return next > p + 1 && !is_surrogate(*c) ? next : NULL;
}

// Reads a string that has escapes or is not ASCII. It begins at `start`, and is verbatim up to `p`.
static no_inline const uint8_t *read_encoded_json_string(JSONReader *r, const uint8_t *start, const uint8_t *p)
{
    StringBuffer buffer;
    if (string_buffer_init(r->ctx, &buffer, p - start + 64))
        return NULL;
    for (;;) {
        if (p > start && string_buffer_write8(&buffer, start, p - start))
            break;
        if (*p == '"')
            return reader_push_value(r, string_buffer_end(&buffer)) ? p + 1 : NULL;
        uint32_t c;
        start = read_json_character(p, &c);
        if (!start || string_buffer_putc(&buffer, c))
            break;
        p = is_verbatim(*start) ? skip_verbatim(start, r->end) : start;
    }
    string_buffer_free(&buffer);
    return NULL;
}

// Reads what follows an opening quote.
static inline const uint8_t *read_json_string(JSONReader *r, const uint8_t *start)
{
    const uint8_t *p = skip_verbatim(start, r->end);
    if (*p != '"')
        return read_encoded_json_string(r, start, p);
    JSValue string = p == start ? js_empty_string(r->ctx->rt) : js_new_string8_len(r->ctx, (char *)start, p - start);
    return reader_push_value(r, string) ? p + 1 : NULL;
}

// Reads one or more digits, and appends them to `number`, which wraps around if there are too many.
static inline const uint8_t *read_json_digits(const uint8_t *p, uint64_t *number)
{
    if (!is_digit(*p))
        return NULL;
    for (; is_digit(*p); p++)
        *number = *number * 10 + (*p - '0');
    return p;
}

static no_inline bool reader_push_big_int(JSONReader *r, const uint8_t *start, size_t length)
{
    if (length > BIG_INT_DIGITS_MAX)
        return false;
    JSValue text = js_new_string8_len(r->ctx, (const char *)start, length);
    return !JS_IsException(text) && reader_push_value(r, JS_StringToBigInt(r->ctx, text));
}

static const uint8_t *read_json_number(JSONReader *r, const uint8_t *start)
{
    static const double POWERS_OF_TEN[SIGNIFICAND_DIGITS_MAX] = {
        1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18,
    };

    bool is_negative = *start == '-';
    const uint8_t *whole = start + is_negative;
    uint64_t significand = 0;
    const uint8_t *p = read_json_digits(whole, &significand);
    if (!p || (*whole == '0' && p > whole + 1))
        return NULL;
    size_t whole_digits = p - whole;

    size_t fraction_digits = 0;
    if (*p == '.') {
        const uint8_t *fraction = p + 1;
        p = read_json_digits(fraction, &significand);
        if (!p)
            return NULL;
        fraction_digits = p - fraction;
    }

    bool has_exponent = *p == 'e' || *p == 'E';
    if (has_exponent) {
        uint64_t exponent = 0;
        p = read_json_digits(p[1] == '+' || p[1] == '-' ? p + 2 : p + 1, &exponent);
        if (!p)
            return NULL;
    }

    if (!has_exponent && whole_digits + fraction_digits <= SIGNIFICAND_DIGITS_MAX && significand <= MAX_SAFE_INTEGER) {
        // Both operands are exact, so the division rounds only once, and gives the same result as `strtod`.
        double magnitude = (double)significand / POWERS_OF_TEN[fraction_digits];
        return reader_push_value(r, js_number(is_negative ? -magnitude : magnitude)) ? p : NULL;
    }
    if (!has_exponent && fraction_digits == 0 && r->large_integers == LARGE_INTEGERS_EXACT)
        return reader_push_big_int(r, start, p - start) ? p : NULL;
    return reader_push_value(r, js_number(strtod((const char *)start, NULL))) ? p : NULL;
}

static inline const uint8_t *read_json_literal(JSONReader *r, const uint8_t *p, const char *name, JSValue value)
{
    for (; *name; name++, p++) {
        if (*p != *name)
            return NULL;
    }
    return reader_push_value(r, value) ? p : NULL;
}

// Reads what follows an opening bracket.
static const uint8_t *read_json_array(JSONReader *r, const uint8_t *p, JSAtom place)
{
    int first_value = r->value_count;
    p = skip_json_space(p);
    if (*p == ']')
        return reader_push_value(r, JS_NewArray(r->ctx)) ? p + 1 : NULL;
    for (;; p++) {
        p = read_json_value(r, p, place);
        if (!p)
            return NULL;
        p = skip_json_space(p);
        if (*p != ',')
            break;
    }
    if (*p != ']')
        return NULL;

    // The array takes the values, even if it cannot be created.
    int count = r->value_count - first_value;
    r->value_count = first_value;
    return reader_push_value(r, JS_NewArrayFrom(r->ctx, count, r->values + first_value)) ? p + 1 : NULL;
}

// Returns whether `key` consists of these ASCII characters. It may miss a match, which only costs a lookup.
static inline bool is_key_spelled(JSRuntime *rt, JSAtom key, const uint8_t *text, size_t length)
{
    if (__JS_AtomIsTaggedInt(key))
        return false;
    JSString *name = rt->atom_array[key];
    if (name->len != length || name->is_wide_char)
        return false;
    // The `memcmp` of our C library compares single bytes.
    const uint8_t *spelling = str8(name);
    size_t i = 0;
    for (; i + sizeof(uint32_t) <= length; i += sizeof(uint32_t)) {
        if (get_u32(spelling + i) != get_u32(text + i))
            return false;
    }
    for (; i < length; i++) {
        if (spelling[i] != text[i])
            return false;
    }
    return true;
}

// Reads what follows the opening quote of a key, and pushes the key. `guess` is the likely key, or JS_ATOM_NULL.
static inline const uint8_t *read_json_key(JSONReader *r, const uint8_t *start, JSAtom guess)
{
    JSContext *ctx = r->ctx;
    const uint8_t *p = skip_verbatim(start, r->end);
    if (*p != '"') {
        p = read_encoded_json_string(r, start, p);
        if (!p)
            return NULL;
        JSString *name = JS_VALUE_GET_STRING(r->values[--r->value_count]);
        return reader_push_key(r, JS_NewAtomStr(ctx, name)) ? p : NULL;
    }
    bool is_guessed = guess != JS_ATOM_NULL && is_key_spelled(ctx->rt, guess, start, p - start);
    JSAtom key = is_guessed ? JS_DupAtom(ctx, guess) : JS_NewAtomLen(ctx, (char *)start, p - start);
    return reader_push_key(r, key) ? p + 1 : NULL;
}

// Returns whether the properties of `shape` are exactly `keys`, with the attributes that an assignment gives them.
static bool shape_has_keys(JSShape *shape, const JSAtom *keys, int count)
{
    if (shape->prop_count != count)
        return false;
    JSShapeProperty *properties = get_shape_prop(shape);
    for (int i = 0; i < count; i++) {
        if (properties[i].atom != keys[i] || properties[i].flags != JS_PROP_C_W_E)
            return false;
    }
    return true;
}

// Returns the shape that other objects with these keys already share, or NULL. Compare `find_hashed_shape_prop`.
static JSShape *find_shape_with_keys(JSRuntime *rt, JSObject *prototype, const JSAtom *keys, int count)
{
    uint32_t hash = shape_initial_hash(prototype);
    for (int i = 0; i < count; i++)
        hash = shape_hash(rt, hash, keys[i], JS_PROP_C_W_E);
    JSShape *shape = rt->shape_hash[get_shape_hash(hash, rt->shape_hash_bits)];
    for (; shape; shape = shape->shape_hash_next) {
        if (shape->hash == hash && shape->proto == prototype && shape_has_keys(shape, keys, count))
            return shape;
    }
    return NULL;
}

static bool is_last_key_repeated(JSShape *shape)
{
    // The last property is the first in its bucket. The links count from 1.
    JSShapeProperty *properties = get_shape_prop(shape);
    JSShapeProperty *last = &properties[shape->prop_count - 1];
    for (uint32_t link = last->hash_next; link != 0; link = properties[link - 1].hash_next) {
        if (properties[link - 1].atom == last->atom)
            return true;
    }
    return false;
}

// Returns a reference to the shape of a plain object with these keys, or NULL to decline.
static JSShape *get_shape_with_keys(JSContext *ctx, const JSAtom *keys, int count)
{
    JSObject *prototype = JS_VALUE_GET_OBJ(ctx->class_proto[JS_CLASS_OBJECT]);
    JSShape *shape = find_shape_with_keys(ctx->rt, prototype, keys, count);
    if (shape)
        return js_dup_shape(shape);

    int buckets = JS_PROP_INITIAL_HASH_SIZE;
    while (buckets < count)
        buckets *= 2;
    shape = js_new_shape2(ctx, prototype, buckets, max_int(count, JS_PROP_INITIAL_SIZE));
    if (!shape)
        return NULL;
    for (int i = 0; i < count; i++) {
        if (add_shape_property(ctx, &shape, NULL, keys[i], JS_PROP_C_W_E) || is_last_key_repeated(shape)) {
            js_free_shape(ctx->rt, shape);
            return NULL;
        }
    }
    return shape;
}

// Replaces the last `count` keys and values with an object, and leaves its shape in `guess`.
static bool reader_close_object(JSONReader *r, int count, JSShape **guess)
{
    JSContext *ctx = r->ctx;
    const JSAtom *keys = r->keys + r->key_count - count;
    if (!*guess || !shape_has_keys(*guess, keys, count)) {
        JSShape *shape = get_shape_with_keys(ctx, keys, count);
        if (!shape)
            return false;
        if (*guess)
            js_free_shape(ctx->rt, *guess);
        *guess = shape;
    }
    reader_drop_keys(r, r->key_count - count);

    JSValue object = JS_NewObjectFromShape(ctx, js_dup_shape(*guess), JS_CLASS_OBJECT, NULL);
    if (JS_IsException(object))
        return false;
    // The properties are uninitialized, so nothing may start the garbage collector before they are filled.
    JSProperty *properties = JS_VALUE_GET_OBJ(object)->prop;
    r->value_count -= count;
    const JSValue *values = r->values + r->value_count;
    for (int i = 0; i < count; i++)
        properties[i].u.value = values[i];
    return reader_push_value(r, object);
}

// Reads what follows an opening brace.
static const uint8_t *read_json_object(JSONReader *r, const uint8_t *p, JSAtom place)
{
    p = skip_json_space(p);
    if (*p == '}')
        return reader_push_value(r, JS_NewObject(r->ctx)) ? p + 1 : NULL;

    // A nested object may replace and free this shape, so it is loaded again for every key.
    JSShape **guess = &r->guesses[place % READER_GUESSES];
    int count = 0;
    for (;;) {
        if (*p != '"')
            return NULL;
        bool has_guess = *guess && count < (*guess)->prop_count;
        p = read_json_key(r, p + 1, has_guess ? get_shape_prop(*guess)[count].atom : JS_ATOM_NULL);
        if (!p)
            return NULL;
        p = skip_json_space(p);
        if (*p != ':')
            return NULL;
        p = read_json_value(r, p + 1, r->keys[r->key_count - 1]);
        if (!p)
            return NULL;
        count++;
        p = skip_json_space(p);
        if (*p != ',')
            break;
        p = skip_json_space(p + 1);
    }
    return *p == '}' && reader_close_object(r, count, guess) ? p + 1 : NULL;
}

static no_inline const uint8_t *read_json_container(JSONReader *r, const uint8_t *p, JSAtom place)
{
    if (r->depth == READER_DEPTH_MAX || js_check_stack_overflow(r->ctx->rt, 0))
        return NULL;
    r->depth++;
    p = *p == '[' ? read_json_array(r, p + 1, place) : read_json_object(r, p + 1, place);
    r->depth--;
    return p;
}

// Reads a value and the space before it, and pushes the value.
static const uint8_t *read_json_value(JSONReader *r, const uint8_t *p, JSAtom place)
{
    p = skip_json_space(p);
    switch (*p) {
    case '"': return read_json_string(r, p + 1);
    case '[':
    case '{': return read_json_container(r, p, place);
    case 't': return read_json_literal(r, p, "true", JS_TRUE);
    case 'f': return read_json_literal(r, p, "false", JS_FALSE);
    case 'n': return read_json_literal(r, p, "null", JS_NULL);
    default: return read_json_number(r, p);
    }
}

static void reader_free(JSONReader *r)
{
    for (int i = 0; i < r->value_count; i++)
        JS_FreeValue(r->ctx, r->values[i]);
    js_free(r->ctx, r->values);
    reader_drop_keys(r, 0);
    js_free(r->ctx, r->keys);
    for (int i = 0; i < READER_GUESSES; i++) {
        if (r->guesses[i])
            js_free_shape(r->ctx->rt, r->guesses[i]);
    }
}

// Parses UTF-8 that is followed by a NUL. Returns `undefined` to decline, and never throws.
static no_inline JSValue read_plain_json(JSContext *ctx, const uint8_t *text, size_t length, JSONLargeIntegers large)
{
    if (length > JS_STRING_LEN_MAX)
        return JS_UNDEFINED;
    JSONReader reader = {.ctx = ctx, .end = text + length, .large_integers = large};
    const uint8_t *p = read_json_value(&reader, text, JS_ATOM_NULL);
    JSValue result = JS_UNDEFINED;
    if (p && skip_json_space(p) == reader.end)
        result = reader.values[--reader.value_count];
    else
        JS_FreeValue(ctx, JS_GetException(ctx)); // A failed allocation has thrown.
    reader_free(&reader);
    return result;
}

// Returns what `JS_ParseJSON` would, or else `undefined`.
static JSValue js_parse_plain_json(JSContext *ctx, const char *text, size_t length)
{
    return read_plain_json(ctx, (const uint8_t *)text, length, LARGE_INTEGERS_ROUNDED);
}

// Parses any bytes as the SDK's `parseJson` does their text, or else returns `undefined`. src/json.rs calls this.
JSValue JS_DecodePlainJSON(JSContext *ctx, const uint8_t *bytes, size_t length)
{
    uint8_t *text = js_malloc_rt(ctx->rt, length + 1);
    if (!text)
        return JS_UNDEFINED;
    memcpy(text, bytes, length);
    text[length] = '\0';
    JSValue result = read_plain_json(ctx, text, length, LARGE_INTEGERS_EXACT);
    js_free(ctx, text);
    return result;
}
