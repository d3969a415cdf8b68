// A fast path for `RegExp.prototype.flags`. quickjs.c includes this file (see patches/30-regexp.patch).
//
// `replace`, `match` and `split` all read that property, whose getter looks up eight others by name and calls them. If
// those are still the engine's own, nothing can observe the calls, and the flags are taken from the bytecode.

// In the order of the letters. `position` is that of the getter among the prototype's properties. If an upgrade changes
// it, the fast path declines, and the budgets of fuel notice.
static const struct {
    const char *name;
    uint8_t length, letter, position;
    int mask;
} regexp_flags[] = {
#define FLAG(name, letter, position, mask) {name, sizeof(name) - 1, letter, position, mask}
    FLAG("hasIndices", 'd', 9, LRE_FLAG_INDICES),
    FLAG("global", 'g', 2, LRE_FLAG_GLOBAL),
    FLAG("ignoreCase", 'i', 3, LRE_FLAG_IGNORECASE),
    FLAG("multiline", 'm', 4, LRE_FLAG_MULTILINE),
    FLAG("dotAll", 's', 5, LRE_FLAG_DOTALL),
    FLAG("unicode", 'u', 6, LRE_FLAG_UNICODE),
    FLAG("unicodeSets", 'v', 7, LRE_FLAG_UNICODE_SETS),
    FLAG("sticky", 'y', 8, LRE_FLAG_STICKY),
#undef FLAG
};

// Compares four characters at a time, because the `memcmp` of our target takes one. Each name has at least four.
static bool is_name_of_flag(JSString *name, int flag)
{
    const uint8_t *expected = (const uint8_t *)regexp_flags[flag].name;
    int last = regexp_flags[flag].length - 4;
    if (name->atom_type != JS_ATOM_TYPE_STRING || name->is_wide_char || name->len != regexp_flags[flag].length)
        return false;
    const uint8_t *actual = str8(name);
    for (int i = 0; i < last; i += 4) {
        if (get_u32(actual + i) != get_u32(expected + i))
            return false;
    }
    return get_u32(actual + last) == get_u32(expected + last);
}

static bool has_own_flag_getter(JSRuntime *rt, JSObject *prototype, int flag)
{
    int position = regexp_flags[flag].position;
    if (position >= prototype->shape->prop_count)
        return false;
    JSShapeProperty *property = &get_shape_prop(prototype->shape)[position];
    if ((property->flags & JS_PROP_TMASK) != JS_PROP_GETSET || __JS_AtomIsTaggedInt(property->atom))
        return false;
    JSObject *getter = prototype->prop[position].u.getset.getter;
    return getter && getter->class_id == JS_CLASS_C_FUNCTION &&
           getter->u.cfunc.c_function.getter_magic == js_regexp_get_flag &&
           getter->u.cfunc.magic == regexp_flags[flag].mask && is_name_of_flag(rt->atom_array[property->atom], flag);
}

// Returns the flags of an object, or `undefined` to decline.
static JSValue js_regexp_get_plain_flags(JSContext *ctx, JSObject *object)
{
    JSObject *prototype = JS_VALUE_GET_OBJ(ctx->class_proto[JS_CLASS_REGEXP]);
    // The one property is `lastIndex`, which cannot be deleted.
    if (object->class_id != JS_CLASS_REGEXP || object->shape->proto != prototype || object->shape->prop_count != 1)
        return JS_UNDEFINED;
    int mask = lre_get_flags(str8(object->u.regexp.bytecode));
    char letters[countof(regexp_flags)];
    int length = 0;
    for (int flag = 0; flag < countof(regexp_flags); flag++) {
        if (!has_own_flag_getter(ctx->rt, prototype, flag))
            return JS_UNDEFINED;
        if (mask & regexp_flags[flag].mask)
            letters[length++] = regexp_flags[flag].letter;
    }
    return length > 0 ? js_new_string8_len(ctx, letters, length) : js_empty_string(ctx->rt);
}
