// The frozen snapshot: what quickjs.c needs before its own definitions. See freeze.c.

// The reference count of a frozen value. It is large, so every test for a sole owner finds the value shared, and
// copies it instead of changing it in place.
#define JS_FROZEN_COUNT (1 << 30)

// Compares with half of that count, so a value stays frozen even where a newer QuickJS changes a count directly.
#define JS_IS_FROZEN(p) (JS_REF_COUNT(p) >= JS_FROZEN_COUNT / 2)

// Replaces `JS_REF_COUNT(p)++`.
#define JS_RETAIN(p) ((void)(JS_IS_FROZEN(p) || JS_REF_COUNT(p)++))

// Replaces `--JS_REF_COUNT(p) <= 0`: drops a reference, and returns whether that was the last one.
#define JS_RELEASE(p) (!JS_IS_FROZEN(p) && --JS_REF_COUNT(p) <= 0)

// The `block_idx` of a block in the region. An arena has at most 256 blocks.
#define JS_REGION_BLOCK (JS_ARENA_FREE_NIL - 1)

// The memory from which a run takes its first small blocks. It is empty until the freeze.
//
// QuickJS's own arenas would spread those blocks over the gaps of the snapshot, and new arenas would take a page for
// each size. Here blocks of all sizes lie side by side. A freed block is reused only for its own size.
typedef struct JSRegion {
    uint8_t *next;
    uint8_t *end;
    // For each size, a list of freed blocks, which is linked through their first word.
    void *freed[JS_ARENA_BLOCK_SIZE_COUNT];
} JSRegion;

static inline void *js_region_malloc(JSRegion *region, int size_index);
static inline void js_region_free(JSRegion *region, void *block);
static void js_freeze_child(JSRuntime *rt, JSGCObjectHeader *child);
static void js_freeze_primitive(JSValueConst value);

// Completes the snapshot: collects its garbage, and allocates what runs will share. Returns 0, or -1 if out of memory.
int JS_PrepareFreeze(JSContext *ctx);

// Freezes all values that exist. Allocates only what runs will write to, including a region of `region_size` bytes.
// Returns 0, or -1 if out of memory.
//
// Call this once, while no JavaScript is executing. The context and its runtime can never be freed afterwards.
int JS_Freeze(JSContext *ctx, size_t region_size);
