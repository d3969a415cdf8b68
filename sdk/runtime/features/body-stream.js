// Makes the `body` of a response a real `ReadableStream`, if the pack mentions a method such as `getReader`.
//
// Without streams, a body can only be iterated, cancelled and sent. Mentioning the class here makes the build include
// it. See ../features.js.
export const needs = [ReadableStream];
