// Runs scripts in a native build of QuickJS, and prints what they do. `compare.js` compares two builds with it.
//
// Each line of the standard input is a command:
//
//   load PATH                 evaluates a script
//   freeze                    freezes the heap, as the build of a pack does; the unpatched engine does nothing
//   fuzz SEED                 calls the global function `fuzz`
//   test MODE OFFSET PATH     runs a test of test262 as `sloppy`, `strict` or `module`: see `run_test`
//
// `fuzz` and `test` run in a child process, so each starts from the same heap, like a call of a pack. Their output
// follows a line with `>>> ` and the command. Nothing is freed at the end, because a frozen heap cannot be.

#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include "quickjs.h"

// Ends an endless loop. The slowest test takes a fraction of this under the sanitizers.
#define CPU_SECONDS_MAX 300

// Smaller than in a pack, so that many tests fill the region and continue outside it.
#define REGION_BYTES (64 * 1024)

extern int JS_PrepareFreeze(JSContext *ctx);
extern int JS_Freeze(JSContext *ctx, size_t region_size);
extern JSValue JS_DecodePlainJSON(JSContext *ctx, const uint8_t *bytes, size_t length);
extern JSValue JS_EncodePlainJSON(JSContext *ctx, JSValueConst value);

static bool is_frozen;

static _Noreturn void fail(const char *message, const char *subject) {
    fprintf(stderr, "driver: %s: %s\n", message, subject);
    abort();
}

static void freeze(JSContext *ctx) {
#ifdef PATCHED
    if (!is_frozen && (JS_PrepareFreeze(ctx) != 0 || JS_Freeze(ctx, REGION_BYTES) != 0))
        fail("failed to freeze", "out of memory");
#endif
    is_frozen = true;
}

// Returns the contents of a file, followed by a zero byte, or NULL if it cannot be opened.
static char *read_file(const char *path, size_t *length) {
    FILE *file = fopen(path, "rb");
    if (!file)
        return NULL;
    fseek(file, 0, SEEK_END);
    size_t size = ftell(file);
    rewind(file);
    char *text = malloc(size + 1);
    *length = fread(text, 1, size, file);
    text[*length] = '\0';
    fclose(file);
    return text;
}

static void write_value(JSContext *ctx, JSValueConst value) {
    size_t length;
    const char *text = JS_ToCStringLen(ctx, &length, value);
    if (!text) {
        JS_FreeValue(ctx, JS_GetException(ctx));
        fputs("(not printable)", stdout);
        return;
    }
    fwrite(text, 1, length, stdout);
    JS_FreeCString(ctx, text);
}

static void report_error(JSContext *ctx, JSValue error) {
    fputs("!!! threw ", stdout);
    write_value(ctx, error);
    putchar('\n');
    JS_FreeValue(ctx, error);
}

// Consumes a result. If it is an exception, this reports it and returns false.
static bool check(JSContext *ctx, JSValue result) {
    if (JS_IsException(result)) {
        report_error(ctx, JS_GetException(ctx));
        return false;
    }
    JS_FreeValue(ctx, result);
    return true;
}

static void run_jobs(JSContext *ctx) {
    JSContext *job_ctx;
    int status;
    while ((status = JS_ExecutePendingJob(JS_GetRuntime(ctx), &job_ctx)) != 0) {
        if (status < 0)
            check(job_ctx, JS_EXCEPTION);
    }
}

// Consumes the result of a module or of a function that may be asynchronous, and reports it unless it succeeds.
static void await(JSContext *ctx, JSValue result) {
    if (!check(ctx, JS_DupValue(ctx, result)))
        return;
    run_jobs(ctx);
    JSPromiseStateEnum state = JS_PromiseState(ctx, result);
    if (state == JS_PROMISE_REJECTED)
        report_error(ctx, JS_PromiseResult(ctx, result));
    if (state == JS_PROMISE_PENDING)
        puts("!!! never settled");
    JS_FreeValue(ctx, result);
}

// The globals: `print`, `gc`, and the `$262` that INTERPRETING.md of test262 specifies, without its `agent`.

static JSValue js_print(JSContext *ctx, JSValueConst this_val, int argc, JSValueConst *argv) {
    for (int i = 0; i < argc; i++) {
        if (i > 0)
            putchar(' ');
        write_value(ctx, argv[i]);
    }
    putchar('\n');
    return JS_UNDEFINED;
}

static JSValue js_gc(JSContext *ctx, JSValueConst this_val, int argc, JSValueConst *argv) {
    JS_RunGC(JS_GetRuntime(ctx));
    return JS_UNDEFINED;
}

static JSValue js_detach(JSContext *ctx, JSValueConst this_val, int argc, JSValueConst *argv) {
    JS_DetachArrayBuffer(ctx, argv[0]);
    return JS_UNDEFINED;
}

static JSValue js_eval_script(JSContext *ctx, JSValueConst this_val, int argc, JSValueConst *argv) {
    size_t length;
    const char *source = JS_ToCStringLen(ctx, &length, argv[0]);
    if (!source)
        return JS_EXCEPTION;
    JSValue result = JS_Eval(ctx, source, length, "evalScript", JS_EVAL_TYPE_GLOBAL);
    JS_FreeCString(ctx, source);
    return result;
}

static JSValue js_return_null(JSContext *ctx, JSValueConst this_val, int argc, JSValueConst *argv) {
    return JS_NULL;
}

static JSValue add_globals(JSContext *ctx);

static JSValue js_create_realm(JSContext *ctx, JSValueConst this_val, int argc, JSValueConst *argv) {
    JSContext *realm = JS_NewContext(JS_GetRuntime(ctx));
    JSValue host = add_globals(realm);
    JS_FreeContext(realm);
    return host;
}

static void add_function(JSContext *ctx, JSValueConst object, const char *name, JSCFunction *function) {
    JS_SetPropertyStr(ctx, object, name, JS_NewCFunction(ctx, function, name, 1));
}

#ifdef PATCHED
// These two are members of `forebayEngine` in a pack.

static JSValue js_decode_plain_json(JSContext *ctx, JSValueConst this_val, int argc, JSValueConst *argv) {
    size_t length;
    const uint8_t *bytes = JS_GetUint8Array(ctx, &length, argv[0]);
    return bytes ? JS_DecodePlainJSON(ctx, bytes, length) : JS_EXCEPTION;
}

static JSValue js_encode_plain_json(JSContext *ctx, JSValueConst this_val, int argc, JSValueConst *argv) {
    return JS_EncodePlainJSON(ctx, argv[0]);
}
#endif

// Returns `$262`.
static JSValue add_globals(JSContext *ctx) {
    JSValue global = JS_GetGlobalObject(ctx);
    add_function(ctx, global, "print", js_print);
    add_function(ctx, global, "gc", js_gc);
#ifdef PATCHED
    add_function(ctx, global, "decodePlainJson", js_decode_plain_json);
    add_function(ctx, global, "encodePlainJson", js_encode_plain_json);
#endif

    JSValue host = JS_NewObject(ctx);
    add_function(ctx, host, "createRealm", js_create_realm);
    add_function(ctx, host, "detachArrayBuffer", js_detach);
    add_function(ctx, host, "evalScript", js_eval_script);
    add_function(ctx, host, "gc", js_gc);
    JSValue document_all = JS_NewCFunction(ctx, js_return_null, "IsHTMLDDA", 0);
    JS_SetIsHTMLDDA(ctx, document_all);
    JS_SetPropertyStr(ctx, host, "IsHTMLDDA", document_all);
    JS_SetPropertyStr(ctx, global, "$262", JS_DupValue(ctx, host));
    JS_SetPropertyStr(ctx, host, "global", global);
    return host;
}

// The commands

static JSValue compile(JSContext *ctx, const char *text, size_t length, const char *path, int flags) {
    // QuickJS needs a zero byte after the source.
    char *source = calloc(length + 1, 1);
    memcpy(source, text, length);
    JSValue code = JS_Eval(ctx, source, length, path, flags | JS_EVAL_FLAG_COMPILE_ONLY);
    free(source);
    return code;
}

static JSModuleDef *import_module(JSContext *ctx, const char *path, void *opaque) {
    size_t length;
    char *text = read_file(path, &length);
    if (!text) {
        JS_ThrowReferenceError(ctx, "there is no module %s", path);
        return NULL;
    }
    JSValue module = compile(ctx, text, length, path, JS_EVAL_TYPE_MODULE);
    free(text);
    if (JS_IsException(module))
        return NULL;
    // The context has another reference.
    JS_FreeValue(ctx, module);
    return JS_VALUE_GET_PTR(module);
}

static void load(JSContext *ctx, const char *path) {
    size_t length;
    char *text = read_file(path, &length);
    if (!text)
        fail("failed to read", path);
    check(ctx, JS_Eval(ctx, text, length, path, JS_EVAL_TYPE_GLOBAL));
    free(text);
}

static void run_fuzzer(JSContext *ctx, const char *arguments) {
    JSValue global = JS_GetGlobalObject(ctx);
    JSValue fuzz = JS_GetPropertyStr(ctx, global, "fuzz");
    JSValue seed = JS_NewInt32(ctx, atoi(arguments));
    await(ctx, JS_Call(ctx, fuzz, JS_UNDEFINED, 1, &seed));
}

// Runs the first OFFSET bytes of a test and compiles the rest. Then it freezes the heap, unless that has been done, and
// runs the rest. This puts the test's own values, functions and constants into the snapshot.
static void run_test(JSContext *ctx, const char *arguments) {
    char mode[8];
    size_t offset, length;
    int path_start;
    if (sscanf(arguments, "%7s %zu %n", mode, &offset, &path_start) != 2)
        fail("invalid arguments", arguments);
    const char *path = arguments + path_start;
    char *text = read_file(path, &length);
    if (!text)
        fail("failed to read", path);
    bool is_module = strcmp(mode, "module") == 0;
    int flags = is_module ? JS_EVAL_TYPE_MODULE : JS_EVAL_TYPE_GLOBAL;
    if (strcmp(mode, "strict") == 0)
        flags |= JS_EVAL_FLAG_STRICT;

    JSValue rest = compile(ctx, text + offset, length - offset, path, flags);
    if (offset > 0) {
        JSValue start = compile(ctx, text, offset, path, flags);
        if (JS_IsException(start) || JS_IsException(rest)) {
            // The offset is only a guess at where a statement begins.
            JS_FreeValue(ctx, JS_GetException(ctx));
            rest = compile(ctx, text, length, path, flags);
        } else if (!check(ctx, JS_EvalFunction(ctx, start))) {
            return;
        }
    }
    if (!check(ctx, JS_DupValue(ctx, rest)))
        return;
    freeze(ctx);
    if (is_module)
        await(ctx, JS_EvalFunction(ctx, rest));
    else if (check(ctx, JS_EvalFunction(ctx, rest)))
        run_jobs(ctx);
}

static void run_in_child(JSContext *ctx, const char *command, void run(JSContext *, const char *)) {
    printf(">>> %s\n", command);
    fflush(stdout);
    pid_t child = fork();
    if (child < 0)
        fail("failed to fork", command);
    if (child == 0) {
        setrlimit(RLIMIT_CPU, &(struct rlimit){CPU_SECONDS_MAX, CPU_SECONDS_MAX});
        run(ctx, strchr(command, ' ') + 1);
        // The collector's assertions find reference counts that are too low.
        JS_RunGC(JS_GetRuntime(ctx));
        fflush(stdout);
        _exit(0);
    }
    int status;
    waitpid(child, &status, 0);
    if (status != 0)
        printf("\n!!! crashed with wait status %d\n", status);
}

int main(void) {
    JSRuntime *rt = JS_NewRuntime();
    JS_SetModuleLoaderFunc(rt, NULL, import_module, NULL);
    JSContext *ctx = JS_NewContext(rt);
    JS_FreeValue(ctx, add_globals(ctx));

    char command[1024];
    while (fgets(command, sizeof command, stdin)) {
        command[strcspn(command, "\n")] = '\0';
        if (strncmp(command, "load ", 5) == 0)
            load(ctx, command + 5);
        else if (strcmp(command, "freeze") == 0)
            freeze(ctx);
        else if (strncmp(command, "fuzz ", 5) == 0)
            run_in_child(ctx, command, run_fuzzer);
        else if (strncmp(command, "test ", 5) == 0)
            run_in_child(ctx, command, run_test);
        else
            fail("unknown command", command);
    }
    fflush(stdout);
    _exit(0);
}
