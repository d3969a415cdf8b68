// The `body` of a response can be iterated, cancelled and sent without streams. For anything else, it must be one.
export const needs = [ReadableStream];
