;; Copies in/data to out/data in the first directory that it is given, and fails if a call fails.
(component
  (import "wasi:filesystem/types@0.2.0" (instance $types
    (export "descriptor" (type $file (sub resource)))
    (type $a (flags "symlink-follow"))
    (export "path-flags" (type $path (eq $a)))
    (type $b (flags "create" "directory" "exclusive" "truncate"))
    (export "open-flags" (type $open (eq $b)))
    (type $c (flags "read" "write" "file-integrity-sync" "data-integrity-sync" "requested-write-sync" "mutate-directory"))
    (export "descriptor-flags" (type $mode (eq $c)))
    (type $d (enum
      "access" "would-block" "already" "bad-descriptor" "busy" "deadlock" "quota" "exist" "file-too-large"
      "illegal-byte-sequence" "in-progress" "interrupted" "invalid" "io" "is-directory" "loop" "too-many-links"
      "message-size" "name-too-long" "no-device" "no-entry" "no-lock" "insufficient-memory" "insufficient-space"
      "not-directory" "not-empty" "not-recoverable" "unsupported" "no-tty" "no-such-device" "overflow"
      "not-permitted" "pipe" "read-only" "invalid-seek" "text-file-busy" "cross-device"))
    (export "error-code" (type $code (eq $d)))
    (export "[method]descriptor.open-at" (func
      (param "self" (borrow $file)) (param "path-flags" $path) (param "path" string) (param "open-flags" $open)
      (param "flags" $mode) (result (result (own $file) (error $code)))))
    (export "[method]descriptor.read" (func
      (param "self" (borrow $file)) (param "length" u64) (param "offset" u64)
      (result (result (tuple (list u8) bool) (error $code)))))
    (export "[method]descriptor.write" (func
      (param "self" (borrow $file)) (param "buffer" (list u8)) (param "offset" u64) (result (result u64 (error $code)))))))
  (alias export $types "descriptor" (type $file))
  (import "wasi:filesystem/preopens@0.2.0" (instance $preopens
    (export "get-directories" (func (result (list (tuple (own $file) string)))))))

  (core module $heap
    (memory (export "memory") 1)
    (global $next (mut i32) (i32.const 0))
    (func (export "alloc") (param i32 i32 i32 i32) (result i32)
      (global.set $next (i32.add (global.get $next) (i32.const 1024)))
      (global.get $next)))
  (core instance $heap (instantiate $heap))
  (alias core export $heap "memory" (core memory $memory))
  (alias core export $heap "alloc" (core func $alloc))
  (core func $list (canon lower (func $preopens "get-directories") (memory $memory) (realloc $alloc)))
  (core func $open (canon lower (func $types "[method]descriptor.open-at") (memory $memory)))
  (core func $read (canon lower (func $types "[method]descriptor.read") (memory $memory) (realloc $alloc)))
  (core func $write (canon lower (func $types "[method]descriptor.write") (memory $memory)))
  (core module $main
    (import "heap" "memory" (memory 1))
    (import "wasi" "list" (func $list (param i32)))
    (import "wasi" "open" (func $open (param i32 i32 i32 i32 i32 i32 i32)))
    (import "wasi" "read" (func $read (param i32 i64 i64 i32)))
    (import "wasi" "write" (func $write (param i32 i32 i32 i64 i32)))
    (data (i32.const 100) "in/dataout/data")
    ;; Results are stored at address 0: a byte that is 1 for an error, then the value at address 4.
    (func $failed (result i32) (i32.load8_u (i32.const 0)))
    (func $value (result i32) (i32.load (i32.const 4)))
    (func (export "run") (result i32) (local $dir i32) (local $to i32)
      (block $fail
        (call $list (i32.const 0))
        (br_if $fail (i32.eqz (call $value)))
        (local.set $dir (i32.load (i32.load (i32.const 0))))
        (call $open (local.get $dir) (i32.const 1) (i32.const 107) (i32.const 8) (i32.const 1) (i32.const 2) (i32.const 0))
        (br_if $fail (call $failed))
        (local.set $to (call $value))
        (call $open (local.get $dir) (i32.const 1) (i32.const 100) (i32.const 7) (i32.const 0) (i32.const 1) (i32.const 0))
        (br_if $fail (call $failed))
        (call $read (call $value) (i64.const 1024) (i64.const 0) (i32.const 0))
        (br_if $fail (call $failed))
        (call $write (local.get $to) (call $value) (i32.load (i32.const 8)) (i64.const 0) (i32.const 0))
        (return (call $failed)))
      (i32.const 1)))
  (core instance $main (instantiate $main
    (with "heap" (instance $heap))
    (with "wasi" (instance
      (export "list" (func $list)) (export "open" (func $open)) (export "read" (func $read)) (export "write" (func $write))))))
  (func $run (result (result)) (canon lift (core func $main "run")))
  (instance $command (export "run" (func $run)))
  (export "wasi:cli/run@0.2.0" (instance $command)))
