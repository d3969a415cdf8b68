// A fast path for `JSON.stringify` without a replacer or indentation. This file is included by quickjs.c (see
// patches/10-json.patch).
//
// QuickJS lists the keys of every object in a new array, looks up each of them and `toJSON`, and makes a quoted copy of
// every string. This writer walks the shapes instead, and writes UTF-8 into one buffer.
//
// It runs no JavaScript and reports no errors. It accepts only plain data: strings, finite numbers, booleans, `null`,
// and arrays and object literals of those or `undefined`. It declines everything else, and also when the stack is
// exhausted. QuickJS's own code then starts again from the beginning. In a pack, an allocation never fails: exhausting
// the memory ends the call (see src/memory.rs).
//
// A long string must therefore not be in memory together with all of its UTF-8. It is written twice, in parts: first to
// measure it, and then to fill it. Shrinking the buffer or declining would not help, because the allocator can rarely
// use the freed space for a larger block.
//
// The SDK's `encodeJson` relies on this definition: what is accepted here is not checked for values that JSON loses,
// such as `NaN`, functions and instances of classes.
//
// A function that writes returns false to decline.

#include "scan.h"

// The deepest nesting of arrays and objects that is written here.
#define WRITER_DEPTH_MAX 64
// The initial capacity of the buffer.
#define WRITER_BYTES_MIN 480
// A full buffer of at least this size is emptied instead of enlarged, if the result is a string.
#define WRITER_PART_BYTES (4 * 1024 * 1024)
// The length of `\u001f`, which is the most that a character takes.
#define CHARACTER_BYTES_MAX 6
// A bound on the length of a number, such as `-0.0000012345678901234567`, and the NUL after it.
#define NUMBER_BYTES_MAX 32

typedef enum { JSON_AS_STRING, JSON_AS_BYTES } JSONOutput;

typedef struct {
    JSContext *ctx;
    JSONOutput output;
    DynBuf out;
    // The length of the parts that have left `out`, and whether they have a character beyond Latin-1.
    size_t flushed_length;
    bool is_wide;
    // Receives the parts, or is NULL while they are only measured.
    JSString *string;
    JSObject *object_prototype, *array_prototype;
    // The arrays and objects that are still open.
    JSObject *ancestors[WRITER_DEPTH_MAX];
    int depth;
} JSONWriter;

static bool write_json_value(JSONWriter *w, JSValueConst value);

// Empties the buffer, which ends with a whole character. Declines if the string has become too long.
static bool writer_flush(JSONWriter *w)
{
    const char *part = (const char *)w->out.buf;
    size_t size = w->out.size;
    size_t start = w->flushed_length;
    size_t length;
    if (!w->string)
        w->is_wide |= (utf8_scan(part, size, &length) & UTF8_HAS_16BIT) != 0;
    else if (w->is_wide)
        length = utf8_decode_buf16(str16(w->string) + start, w->string->len - start, part, size);
    else // This also appends the NUL.
        length = utf8_decode_buf8(str8(w->string) + start, w->string->len - start + 1, part, size);
    w->flushed_length += length;
    w->out.size = 0;
    return w->flushed_length <= JS_STRING_LEN_MAX;
}

static no_inline bool writer_make_room(JSONWriter *w, size_t length)
{
    if (w->output == JSON_AS_STRING && w->out.size >= WRITER_PART_BYTES && !writer_flush(w))
        return false;
    return dbuf_claim(&w->out, length) == 0;
}

// Makes room for `length` more bytes, and returns their address, or NULL. `writer_commit` appends them.
static inline uint8_t *writer_reserve(JSONWriter *w, size_t length)
{
    if (unlikely(w->out.allocated_size - w->out.size < length) && !writer_make_room(w, length))
        return NULL;
    return w->out.buf + w->out.size;
}

static inline void writer_commit(JSONWriter *w, const uint8_t *end)
{
    w->out.size = end - w->out.buf;
}

static inline bool write_json_byte(JSONWriter *w, char byte)
{
    if (unlikely(w->out.size == w->out.allocated_size) && !writer_make_room(w, 1))
        return false;
    w->out.buf[w->out.size++] = byte;
    return true;
}

static inline bool write_json_literal(JSONWriter *w, const char *name)
{
    size_t length = strlen(name);
    if (unlikely(w->out.allocated_size - w->out.size < length) && !writer_make_room(w, length))
        return false;
    memcpy(w->out.buf + w->out.size, name, length);
    w->out.size += length;
    return true;
}

// Encodes a character that is not verbatim, and returns the address after it. Compare `JS_ToQuotedString`.
static uint8_t *put_json_character(uint8_t *out, uint32_t c)
{
    if (c >= 0x80 && !is_surrogate(c))
        return out + utf8_encode(out, c);
    *out++ = '\\';
    switch (c) {
    case '"':
    case '\\': *out++ = c; break;
    case '\b': *out++ = 'b'; break;
    case '\f': *out++ = 'f'; break;
    case '\n': *out++ = 'n'; break;
    case '\r': *out++ = 'r'; break;
    case '\t': *out++ = 't'; break;
    default:
        *out++ = 'u';
        for (int shift = 12; shift >= 0; shift -= 4)
            *out++ = "0123456789abcdef"[c >> shift & 0xf];
    }
    return out;
}

// Copies the verbatim characters of `string` that begin at `start`, and returns their number.
static inline int copy_verbatim(uint8_t *out, JSString *string, int start)
{
    int length = string->len - start;
    int count = 0;
    if (string->is_wide_char) {
        const uint16_t *characters = str16(string) + start;
        for (; count < length && is_verbatim(characters[count]); count++)
            out[count] = characters[count];
        return count;
    }
    const uint8_t *characters = str8(string) + start;
    for (; count + WORD_BYTES <= length && !mark_non_verbatim(get_u64(characters + count)); count += WORD_BYTES)
        put_u64(out + count, get_u64(characters + count));
    for (; count < length && is_verbatim(characters[count]); count++)
        out[count] = characters[count];
    return count;
}

static bool write_json_string(JSONWriter *w, JSString *string)
{
    // There is always room for the closing quote, and for the remaining characters if they are verbatim.
    int length = string->len;
    uint8_t *out = writer_reserve(w, length + 2);
    if (!out)
        return false;
    *out++ = '"';
    for (int index = 0;;) {
        int count = copy_verbatim(out, string, index);
        out += count;
        index += count;
        if (index == length)
            break;
        // This joins a pair of surrogates, so any that it returns is a lone one.
        uint32_t c = string_getc(string, &index);
        writer_commit(w, out);
        out = writer_reserve(w, CHARACTER_BYTES_MAX + (length - index) + 1);
        if (!out)
            return false;
        out = put_json_character(out, c);
    }
    *out++ = '"';
    writer_commit(w, out);
    return true;
}

static no_inline bool write_json_rope(JSONWriter *w, JSValueConst rope)
{
    // The parts cannot be written one by one, because a pair of surrogates may span two of them.
    JSValue string = JS_ToString(w->ctx, rope);
    bool is_written = !JS_IsException(string) && write_json_string(w, JS_VALUE_GET_STRING(string));
    JS_FreeValue(w->ctx, string);
    return is_written;
}

static bool write_json_integer(JSONWriter *w, int32_t number)
{
    uint8_t *out = writer_reserve(w, NUMBER_BYTES_MAX);
    if (!out)
        return false;
    writer_commit(w, out + i32toa((char *)out, number));
    return true;
}

static no_inline bool write_json_double(JSONWriter *w, double number)
{
    uint8_t *out = writer_reserve(w, NUMBER_BYTES_MAX);
    if (!out || !isfinite(number))
        return false;
    JSDTOATempMem scratch;
    writer_commit(w, out + js_dtoa((char *)out, number, 10, 0, JS_DTOA_FORMAT_FREE, &scratch));
    return true;
}

static bool write_json_array(JSONWriter *w, JSObject *array)
{
    // The first property is `length`. Another one could be `toJSON`.
    if (!array->fast_array || array->shape->proto != w->array_prototype || array->shape->prop_count != 1)
        return false;
    // Even a fast array can end with holes, which would be looked up in its prototypes.
    uint32_t count = array->u.array.count;
    JSValueConst length = array->prop[0].u.value;
    if (JS_VALUE_GET_TAG(length) != JS_TAG_INT || JS_VALUE_GET_INT(length) != count)
        return false;

    if (!write_json_byte(w, '['))
        return false;
    for (uint32_t i = 0; i < count; i++) {
        JSValueConst item = array->u.array.u.values[i];
        if (i > 0 && !write_json_byte(w, ','))
            return false;
        if (!write_json_value(w, JS_IsUndefined(item) ? JS_NULL : item))
            return false;
    }
    return write_json_byte(w, ']');
}

static bool write_json_object(JSONWriter *w, JSObject *object)
{
    JSShape *shape = object->shape;
    if (shape->proto && shape->proto != w->object_prototype)
        return false;

    if (!write_json_byte(w, '{'))
        return false;
    bool is_empty = true;
    JSShapeProperty *properties = get_shape_prop(shape);
    for (int i = 0; i < shape->prop_count; i++) {
        JSAtom key = properties[i].atom;
        // Keys that are array indices come first and in ascending order, which is not the order of the shape.
        if (key == JS_ATOM_toJSON || __JS_AtomIsTaggedInt(key))
            return false;
        // A deleted property keeps its place, without a key.
        if (key == JS_ATOM_NULL || !(properties[i].flags & JS_PROP_ENUMERABLE))
            continue;
        JSString *name = w->ctx->rt->atom_array[key];
        if (name->atom_type != JS_ATOM_TYPE_STRING)
            continue;
        // An index of 2^31 or more is not a tagged integer, and has ten digits.
        uint32_t index;
        if (name->len == 10 && is_num_string(&index, name))
            return false;
        if ((properties[i].flags & JS_PROP_TMASK) != JS_PROP_NORMAL)
            return false;
        JSValueConst value = object->prop[i].u.value;
        if (JS_IsUndefined(value))
            continue;

        if (!is_empty && !write_json_byte(w, ','))
            return false;
        if (!write_json_string(w, name) || !write_json_byte(w, ':') || !write_json_value(w, value))
            return false;
        is_empty = false;
    }
    return write_json_byte(w, '}');
}

static no_inline bool write_json_container(JSONWriter *w, JSObject *container)
{
    if (container->class_id != JS_CLASS_ARRAY && container->class_id != JS_CLASS_OBJECT)
        return false;
    if (w->depth == WRITER_DEPTH_MAX || js_check_stack_overflow(w->ctx->rt, 0))
        return false;
    // The limit on the depth would also end a cycle, but its many copies could exhaust the memory first.
    for (int i = 0; i < w->depth; i++) {
        if (w->ancestors[i] == container)
            return false;
    }
    w->ancestors[w->depth++] = container;
    bool is_array = container->class_id == JS_CLASS_ARRAY;
    bool is_written = is_array ? write_json_array(w, container) : write_json_object(w, container);
    w->depth--;
    return is_written;
}

static bool write_json_value(JSONWriter *w, JSValueConst value)
{
    switch (JS_VALUE_GET_NORM_TAG(value)) {
    case JS_TAG_STRING: return write_json_string(w, JS_VALUE_GET_STRING(value));
    case JS_TAG_STRING_ROPE: return write_json_rope(w, value);
    case JS_TAG_INT: return write_json_integer(w, JS_VALUE_GET_INT(value));
    case JS_TAG_FLOAT64: return write_json_double(w, JS_VALUE_GET_FLOAT64(value));
    case JS_TAG_BOOL: return JS_VALUE_GET_BOOL(value) ? write_json_literal(w, "true") : write_json_literal(w, "false");
    case JS_TAG_NULL: return write_json_literal(w, "null");
    case JS_TAG_OBJECT: return write_json_container(w, JS_VALUE_GET_OBJ(value));
    default: return false;
    }
}

// Returns whether an array or an object literal could inherit `toJSON`.
static bool is_to_json_inherited(JSONWriter *w)
{
    // `Object.prototype` cannot be given a prototype, but `Array.prototype` can be given another one.
    return find_own_property1(w->object_prototype, JS_ATOM_toJSON) ||
           find_own_property1(w->array_prototype, JS_ATOM_toJSON) ||
           w->array_prototype->shape->proto != w->object_prototype;
}

// Writes `value` a second time, into a string of the length that the first time has measured. No JavaScript runs in
// between, so the text is the same.
static no_inline JSValue write_long_json(JSONWriter *w, JSValueConst value)
{
    if (!writer_flush(w))
        return JS_EXCEPTION;
    w->string = js_alloc_string(w->ctx, w->flushed_length, w->is_wide);
    if (!w->string)
        return JS_EXCEPTION;
    JSValue result = JS_MKPTR(JS_TAG_STRING, w->string);
    w->flushed_length = 0;
    if (write_json_value(w, value) && writer_flush(w))
        return result;
    JS_FreeValue(w->ctx, result);
    return JS_EXCEPTION;
}

// Returns the result after `value` has been written, or JS_EXCEPTION to decline.
static JSValue writer_finish(JSONWriter *w, JSValueConst value)
{
    if (w->output == JSON_AS_BYTES)
        return JS_NewUint8ArrayCopy(w->ctx, w->out.buf, w->out.size);
    if (w->flushed_length > 0)
        return write_long_json(w, value);
    return JS_NewStringLen(w->ctx, (const char *)w->out.buf, w->out.size);
}

// Returns the JSON of `value`, or `undefined` to decline. It never throws.
static no_inline JSValue write_plain_json(JSContext *ctx, JSValueConst value, JSONOutput output)
{
    JSONWriter writer;
    writer.ctx = ctx;
    writer.output = output;
    writer.flushed_length = 0;
    writer.is_wide = false;
    writer.string = NULL;
    js_dbuf_init(ctx, &writer.out);
    writer.object_prototype = JS_VALUE_GET_OBJ(ctx->class_proto[JS_CLASS_OBJECT]);
    writer.array_prototype = JS_VALUE_GET_OBJ(ctx->class_proto[JS_CLASS_ARRAY]);
    writer.depth = 0;

    JSValue result = JS_EXCEPTION;
    if (!is_to_json_inherited(&writer) && writer_reserve(&writer, WRITER_BYTES_MIN) && write_json_value(&writer, value))
        result = writer_finish(&writer, value);
    dbuf_free(&writer.out);
    if (!JS_IsException(result))
        return result;
    JS_FreeValue(ctx, JS_GetException(ctx)); // A failed allocation has thrown.
    return JS_UNDEFINED;
}

// Returns the JSON of plain data as a string, or else `undefined`.
static JSValue js_stringify_plain_json(JSContext *ctx, JSValueConst value)
{
    return write_plain_json(ctx, value, JSON_AS_STRING);
}

// Returns the JSON of plain data as a `Uint8Array`, or else `undefined`. src/json.rs calls this.
JSValue JS_EncodePlainJSON(JSContext *ctx, JSValueConst value)
{
    return write_plain_json(ctx, value, JSON_AS_BYTES);
}
