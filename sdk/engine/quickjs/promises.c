// Tells the SDK which promises depend on another. quickjs.c includes this file (see patches/50-promises.patch).
//
// JavaScript cannot see what an `async` function awaits. The SDK needs that to withdraw a wait whose function has lost
// a race (see sdk/typescript/src/dependents.ts). Nor can it see for which promise a callback runs, by which the SDK
// tells the code within `ctx.compensate` from other code (see sdk/typescript/src/steps.ts).

// Returns the promise that a built-in function resolves, any other value as it is.
static JSValueConst js_promise_settled_by(JSValueConst function)
{
    JSClassID class_id = JS_GetClassID(function);
    if (class_id == JS_CLASS_ASYNC_FUNCTION_RESOLVE || class_id == JS_CLASS_ASYNC_FUNCTION_REJECT)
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

// Returns the promise that a job works towards, or any other value if it has none.
static JSValueConst js_promise_of_job(JSJobEntry *job)
{
    if (job->job_func == js_promise_resolve_thenable_job)
        return job->argv[0];
    if (job->job_func != promise_reaction_job)
        return JS_UNDEFINED;
    // Only the listener of an `await` has no promise of its own.
    if (!JS_IsUndefined(job->argv[0]))
        return js_promise_settled_by(job->argv[0]);
    JSValueConst handler = job->argv[2];
    if (JS_GetClassID(handler) != JS_CLASS_C_FUNCTION_DATA)
        return js_promise_settled_by(handler);
    JSCFunctionDataRecord *record = JS_VALUE_GET_OBJ(handler)->u.c_function_data_record;
    if (record->func != js_async_generator_resolve_function)
        return JS_UNDEFINED;
    // An `async` generator works for the oldest call of its `next`, `return` or `throw`.
    JSAsyncGeneratorData *generator = JS_GetOpaque(record->data[0], JS_CLASS_ASYNC_GENERATOR);
    if (!generator || list_empty(&generator->queue))
        return JS_UNDEFINED;
    return list_entry(generator->queue.next, JSAsyncGeneratorRequest, link)->promise;
}

static void js_call_tracer(JSContext *ctx, JSValueConst promise, bool is_new)
{
    JSValueConst tracer = JS_MKPTR(JS_TAG_OBJECT, ctx->rt->promise_hook_opaque);
    JSValueConst arguments[] = {promise, js_bool(is_new)};
    JSValue result = JS_Call(ctx, tracer, JS_UNDEFINED, countof(arguments), arguments);
    // A hook cannot fail. The tracer throws only if the stack, the memory or the time is exhausted.
    JS_FreeValue(ctx, JS_IsException(result) ? JS_GetException(ctx) : result);
}

static void js_trace_promise(JSContext *ctx, JSPromiseHookType type, JSValueConst promise, JSValueConst parent,
                             void *opaque)
{
    if (type == JS_PROMISE_HOOK_INIT)
        js_call_tracer(ctx, promise, true);
}

// Sets the *tracer*, or removes it if `tracer` is no function. It is called with each new promise and `true`, and by
// `JS_TraceNextJob`.
void JS_TracePromises(JSContext *ctx, JSValueConst tracer)
{
    JSRuntime *rt = ctx->rt;
    if (rt->promise_hook_opaque)
        JS_FreeValue(ctx, JS_MKPTR(JS_TAG_OBJECT, rt->promise_hook_opaque));
    if (JS_IsFunction(ctx, tracer))
        JS_SetPromiseHook(rt, js_trace_promise, JS_VALUE_GET_PTR(js_dup(tracer)));
    else
        JS_SetPromiseHook(rt, NULL, NULL);
}

// Calls the tracer with the promise that the next job works towards and `false`, if there are a tracer and a job.
void JS_TraceNextJob(JSContext *ctx)
{
    JSRuntime *rt = ctx->rt;
    if (rt->promise_hook_opaque && !list_empty(&rt->job_list))
        js_call_tracer(ctx, js_promise_of_job(list_entry(rt->job_list.next, JSJobEntry, link)), false);
}
