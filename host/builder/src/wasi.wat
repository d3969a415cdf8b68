;; WASI preview 1 in terms of the connector's imports. `wasi.rs` adds the functions that only fail.
;;
;; The signatures and the numbers are those of `wasi_snapshot_preview1.witx` in the WASI repository. Each function returns
;; an error number, of which 8 is EBADF. An adapter has no memory of its own, so it uses only its caller's buffers.

(import "env" "memory" (memory 0))
(import "forebay:connector/clock@0.1.0" "now" (func $now (result i64)))
(import "forebay:connector/random@0.1.0" "secure-bytes" (func $secure_bytes (param i32 i32)))
(import "forebay:connector/log@0.1.0" "print" (func $print (param i32 i32 i32)))
(import "forebay:connector/diagnostics@0.1.0" "panicked" (func $panicked (param i32 i32)))

;; Not part of WASI. The Rust SDK moves the clocks ahead to find out whether a task does anything after its sleep.
(global $skipped_to (mut i64) (i64.const 0))

(func (export "forebay_skip_to") (param $millis i64)
  (global.set $skipped_to (local.get $millis)))

;; Not part of WASI. The Rust SDK gives each run its own offset, because crates seed themselves from this clock.
(global $monotonic_offset (mut i64) (i64.const 0))

(func (export "forebay_offset_monotonic_clock") (param $nanos i64)
  (global.set $monotonic_offset (local.get $nanos)))

;; Every clock is the run's, which never goes backwards. The monotonic one has the number 1.
(func (export "clock_time_get") (param $clock i32) (param $precision i64) (param $nanos i32) (result i32)
  (local $millis i64)
  (local.set $millis (call $now))
  (if (i64.lt_s (local.get $millis) (global.get $skipped_to))
    (then (local.set $millis (global.get $skipped_to))))
  (i64.store (local.get $nanos)
    (i64.add
      (i64.mul (local.get $millis) (i64.const 1_000_000))
      (select (global.get $monotonic_offset) (i64.const 0) (i32.eq (local.get $clock) (i32.const 1)))))
  (i32.const 0))

(func (export "clock_res_get") (param $clock i32) (param $nanos i32) (result i32)
  (i64.store (local.get $nanos) (i64.const 1_000_000))
  (i32.const 0))

;; The host asks `cabi_import_realloc` where to put the result of `secure-bytes`.
(global $target (mut i32) (i32.const 0))

(func (export "cabi_import_realloc") (param i32 i32 i32 i32) (result i32)
  (global.get $target))

;; Not part of WASI. While this is set, `random_get` returns zeros and draws nothing. The Rust SDK seeds `HashMap` so.
(global $is_random_fixed (mut i32) (i32.const 0))

(func (export "forebay_fix_random") (param $is_fixed i32)
  (global.set $is_random_fixed (local.get $is_fixed)))

(func (export "random_get") (param $buffer i32) (param $length i32) (result i32)
  (local $count i32)
  (local $saved i64)
  (if (global.get $is_random_fixed)
    (then
      (memory.fill (local.get $buffer) (i32.const 0) (local.get $length))
      (return (i32.const 0))))
  ;; The host also stores the result's address and length. They go to the null address, which no buffer has.
  (local.set $saved (i64.load (i32.const 0)))
  (loop $chunks
    (local.set $count
      (select (local.get $length) (i32.const 65_536) (i32.lt_u (local.get $length) (i32.const 65_536))))
    (global.set $target (local.get $buffer))
    (call $secure_bytes (local.get $count) (i32.const 0))
    (local.set $buffer (i32.add (local.get $buffer) (local.get $count)))
    (br_if $chunks (local.tee $length (i32.sub (local.get $length) (local.get $count)))))
  (i64.store (i32.const 0) (local.get $saved))
  (i32.const 0))

;; Standard output (1) has the level `info` (2), and standard error (2) has `warn` (3).
(func (export "fd_write") (param $fd i32) (param $vectors i32) (param $count i32) (param $written i32) (result i32)
  (local $length i32)
  (local $total i32)
  (if (i32.gt_u (i32.sub (local.get $fd) (i32.const 1)) (i32.const 1))
    (then (return (i32.const 8))))
  (loop $parts
    (if (local.get $count)
      (then
        ;; Only the start of a huge part is passed on. The log would cut it, and all of it could fail the call.
        (local.set $length (i32.load offset=4 (local.get $vectors)))
        (call $print
          (i32.add (local.get $fd) (i32.const 1))
          (i32.load (local.get $vectors))
          (select (local.get $length) (i32.const 262_144) (i32.lt_u (local.get $length) (i32.const 262_144))))
        (local.set $total (i32.add (local.get $total) (local.get $length)))
        (local.set $vectors (i32.add (local.get $vectors) (i32.const 8)))
        (local.set $count (i32.sub (local.get $count) (i32.const 1)))
        (br $parts))))
  (i32.store (local.get $written) (local.get $total))
  (i32.const 0))

;; There are no variables and no arguments.
(func (export "environ_sizes_get") (export "args_sizes_get") (param $count i32) (param $bytes i32) (result i32)
  (i32.store (local.get $count) (i32.const 0))
  (i32.store (local.get $bytes) (i32.const 0))
  (i32.const 0))

(func (export "environ_get") (export "args_get") (param i32 i32) (result i32)
  (i32.const 0))

(func (export "sched_yield") (result i32)
  (i32.const 0))
