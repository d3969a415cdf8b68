// Enlarges the frame of a recursive function. This file is included by quickjs.c (see patches/41-recursion.patch).

// The host has almost six bytes of native stack for each byte of `STACK_BYTES` in src/lib.rs. So with this padding,
// QuickJS's limit comes first unless a native frame exceeds 550 bytes. On x86-64, they have at most 350.
#define FRAME_PADDING_BYTES 96

// The empty assembly keeps the compiler from removing the array.
#define PAD_FRAME()                          \
    char frame_padding[FRAME_PADDING_BYTES]; \
    __asm__ volatile("" : : "r"(frame_padding))
