// Tells the SDK which promises depend on another. quickjs.c includes this file (see patches/50-promises.patch).
//
// JavaScript cannot see what an `async` function awaits. The SDK needs that to withdraw a wait whose function has lost
// a race (see sdk/typescript/src/dependents.ts).

// Returns the promise that a built-in function resolves, any other value as it is.
static JSValueConst js_promise_settled_by(JSValueConst function)
{
    if (JS_GetClassID(function) == JS_CLASS_ASYNC_FUNCTION_RESOLVE)
        function = JS_VALUE_GET_OBJ(function)->u.async_function_data->resolving_funcs[0];
    if (JS_GetClassID(function) != JS_CLASS_PROMISE_RESOLVE_FUNCTION)
        return function;
    JSPromiseFunctionData *data = JS_VALUE_GET_OBJ(function)->u.promise_function_data;
    return data ? data->promise : JS_UNDEFINED;
}

// Describes the listeners of a promise from the index `start` on, with three elements for each:
//
// 1. The promise that the listener resolves, or else its callback, if it has one.
// 2. Whether the listener belongs to `Promise.all` or `Promise.allSettled`.
// 3. The promise that `then` has returned. It is left out if the first element is a promise, and nothing listens to it.
JSValue JS_DescribePromiseListeners(JSContext *ctx, JSValueConst promise, uint32_t start)
{
    JSValue result = JS_NewArray(ctx);
    JSPromiseData *data = JS_GetOpaque(promise, JS_CLASS_PROMISE);
    if (!data || JS_IsException(result))
        return result;
    uint32_t index = 0, length = 0;
    struct list_head *link;
    list_for_each(link, &data->promise_reactions[0]) {
        if (index++ < start)
            continue;
        JSPromiseReactionData *reaction = list_entry(link, JSPromiseReactionData, link);
        JSValueConst handler = reaction->handler;
        bool is_join = false;
        if (JS_GetClassID(handler) == JS_CLASS_C_FUNCTION_DATA) {
            JSCFunctionDataRecord *record = JS_VALUE_GET_OBJ(handler)->u.c_function_data_record;
            is_join = record->func == js_promise_all_resolve_element;
            // See `resolve_element_data` in `js_promise_all`.
            if (is_join)
                handler = record->data[3];
        }
        JSValueConst target = js_promise_settled_by(handler);
        JSValueConst derived = js_promise_settled_by(reaction->resolving_funcs[0]);
        JSPromiseData *derived_data = JS_GetOpaque(derived, JS_CLASS_PROMISE);
        if (!derived_data || (JS_GetOpaque(target, JS_CLASS_PROMISE) && list_empty(&derived_data->promise_reactions[0])))
            derived = JS_UNDEFINED;
        JSValueConst elements[] = {target, js_bool(is_join), derived};
        for (int i = 0; i < countof(elements); i++) {
            if (JS_DefinePropertyValueUint32(ctx, result, length++, js_dup(elements[i]), JS_PROP_C_W_E) < 0) {
                JS_FreeValue(ctx, result);
                return JS_EXCEPTION;
            }
        }
    }
    return result;
}

// Calls `callback` when a pending promise settles. Unlike with `then`, a rejection does not count as handled.
//
// Returns 1, or 0 if the promise is not pending, or -1 with an exception.
int JS_ObservePromise(JSContext *ctx, JSValueConst promise, JSValueConst callback)
{
    JSPromiseData *data = JS_GetOpaque(promise, JS_CLASS_PROMISE);
    if (!data || data->promise_state != JS_PROMISE_PENDING)
        return 0;
    JSValueConst handlers[] = {callback, callback};
    JSValueConst no_capability[] = {JS_UNDEFINED, JS_UNDEFINED};
    bool was_handled = data->is_handled;
    if (perform_promise_then(ctx, promise, handlers, no_capability))
        return -1;
    data->is_handled = was_handled;
    return 1;
}
