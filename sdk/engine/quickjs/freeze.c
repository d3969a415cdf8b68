// The frozen snapshot. This file is included at the end of quickjs.c.
//
// Every run starts from a copy-on-write image of the loaded pack, and pays for each page that it writes to. Without
// this file, merely using a value would write its reference count, and a collection would write to every object.
//
// A frozen value is immortal, but not immutable: its count never changes, and the collector does not visit it.
//
// - The collector subtracts the references among the objects on its list, and keeps those that have some left. A
//   reference from a frozen object is never subtracted, so it keeps a new object alive without any write barrier.
// - Whatever a frozen object refers to stays alive even if that object has become unreachable.
// - Only the value itself is immortal. Its properties, elements and entries are resized and freed as usual.
// - Any value may be left unfrozen, except for a child of the collector's that is not on its list.

// The number of atoms that a run can create before their array has to be copied.
#define JS_SPARE_ATOMS 1024

// A run can create half as many shapes before their table grows.
#define JS_SHAPE_BUCKETS_MIN 1024

// Returns NULL if the region has no room.
static inline void *js_region_malloc(JSRegion *region, int size_index)
{
    void **freed = region->freed[size_index];
    if (freed) {
        region->freed[size_index] = *freed;
        return freed;
    }
    size_t size = arena_block_sizes[size_index];
    if ((uintptr_t)region->end - (uintptr_t)region->next < size)
        return NULL;
    JSMallocBlockHeader *header = (JSMallocBlockHeader *)region->next;
    region->next += size;
    header->u.block_idx = JS_REGION_BLOCK;
    header->block_size_idx = size_index;
    return header->user_data;
}

static inline void js_region_free(JSRegion *region, void *block)
{
    void **freed = &region->freed[js_rc(block)->block_size_idx];
    *(void **)block = *freed;
    *freed = block;
}

// Creates the built-in functions, which QuickJS would otherwise do in each run that uses them.
static int js_instantiate_builtins(JSContext *ctx)
{
    struct list_head *link;
    list_for_each(link, &ctx->rt->gc_obj_list) {
        JSGCObjectHeader *header = list_entry(link, JSGCObjectHeader, link);
        if (JS_GC_TYPE(header) != JS_GC_OBJ_TYPE_JS_OBJECT)
            continue;
        JSObject *object = (JSObject *)header;
        for (int i = 0; i < object->shape->prop_count; i++) {
            JSShapeProperty *key = &get_shape_prop(object->shape)[i];
            JSProperty *property = &object->prop[i];
            bool is_lazy = (key->flags & JS_PROP_TMASK) == JS_PROP_AUTOINIT;
            // The other lazy properties are rarely read. Most are the `prototype` of a plain function.
            if (!is_lazy || js_autoinit_get_id(property) != JS_AUTOINIT_ID_PROP)
                continue;
            if (JS_AutoInitProperty(ctx, object, key->atom, property, key))
                return -1;
        }
    }
    return 0;
}

// Puts adjacent entries at the start of the list of free atoms, whose other entries are scattered.
static int js_add_spare_atoms(JSRuntime *rt)
{
    int size = rt->atom_size + JS_SPARE_ATOMS;
    JSAtomStruct **atoms = js_realloc_rt(rt, rt->atom_array, sizeof(*atoms) * size);
    if (!atoms)
        return -1;
    for (int i = size - 1; i >= rt->atom_size; i--) {
        atoms[i] = atom_set_free(rt->atom_free_index);
        rt->atom_free_index = i;
    }
    rt->atom_array = atoms;
    rt->atom_size = size;
    return 0;
}

// Allocates the hash tables of atoms and shapes again. A run writes all over them, so they belong with its own memory,
// and should be small. Growing one writes to each of its entries, so only a run's own entries count towards that.
static int js_move_hash_tables(JSRuntime *rt)
{
    // This leaves one or two frozen shapes in each bucket.
    int shape_bits = 31 - clz32(max_int(rt->shape_hash_count, JS_SHAPE_BUCKETS_MIN));
    if (resize_shape_hash(rt, shape_bits))
        return -1;
    rt->shape_hash_count = 0;

    if (JS_ResizeAtomHash(rt, rt->atom_hash_size))
        return -1;
    rt->atom_count_resize = rt->atom_count + rt->atom_hash_size;
    return 0;
}

// Does nothing, because every child is on the collector's list itself. `JS_MarkValue` recognizes this function, and
// then also calls `js_freeze_primitive`.
static void js_freeze_child(JSRuntime *rt, JSGCObjectHeader *child)
{
}

// No list has the strings and big integers, so they are found through the objects that hold them.
static void js_freeze_primitive(JSValueConst value)
{
    if (JS_IsString(value) || JS_VALUE_GET_TAG(value) == JS_TAG_BIG_INT)
        JS_REF_COUNT(JS_VALUE_GET_PTR(value)) = JS_FROZEN_COUNT;
}

static void js_freeze_objects(JSRuntime *rt)
{
    struct list_head *link, *next;
    list_for_each_safe(link, next, &rt->gc_obj_list) {
        JSGCObjectHeader *header = list_entry(link, JSGCObjectHeader, link);
        mark_children(rt, header, js_freeze_child);
        // A shape that is not hashed belongs to one object, which changes it in place without looking at its count.
        // It keeps its count of one. Its owner is frozen, so the collector never reaches it as a child.
        bool is_private_shape = JS_GC_TYPE(header) == JS_GC_OBJ_TYPE_SHAPE && !((JSShape *)header)->is_hashed;
        if (!is_private_shape)
            JS_REF_COUNT(header) = JS_FROZEN_COUNT;
        // Resizing such a shape unlinks it, which must not touch its former neighbors.
        init_list_head(link);
    }
    init_list_head(&rt->gc_obj_list);
}

static void js_freeze_atoms(JSRuntime *rt)
{
    for (int i = 0; i < rt->atom_size; i++) {
        if (!atom_is_free(rt->atom_array[i]))
            JS_REF_COUNT(rt->atom_array[i]) = JS_FROZEN_COUNT;
    }
}

int JS_PrepareFreeze(JSContext *ctx)
{
    JSRuntime *rt = ctx->rt;
    JS_RunGC(rt);
    // A collection would reorder the list that is being walked.
    size_t threshold = rt->malloc_gc_threshold;
    rt->malloc_gc_threshold = SIZE_MAX;
    int status = js_instantiate_builtins(ctx);
    rt->malloc_gc_threshold = threshold;
    return status || js_add_spare_atoms(rt) ? -1 : 0;
}

int JS_Freeze(JSContext *ctx, size_t region_size)
{
    JSRuntime *rt = ctx->rt;
    assert(!rt->current_stack_frame && !rt->region.end);
    uint8_t *region = js_malloc_rt(rt, region_size);
    if (!region || js_move_hash_tables(rt))
        return -1;
    rt->region.next = region;
    rt->region.end = region + region_size;
    js_freeze_objects(rt);
    js_freeze_atoms(rt);
    // As after a collection. Every run would otherwise start wherever loading has left off.
    rt->malloc_gc_threshold = rt->malloc_state.malloc_size + rt->malloc_state.malloc_size / 2;
    return 0;
}
