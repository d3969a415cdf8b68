// Sorts arrays as V8 does when the comparator is one-sided, such as `(a, b) => (a < b ? -1 : 0)`.
//
// The language leaves that order open, but code relies on it. V8 always calls `compare(later, earlier)` and only asks
// whether the result is negative. Any merge sort that does the same arrives at the same order.

import { install } from "../install.js";

const { sort: engineSort, toSorted: engineToSorted } = Array.prototype;

/** Sorts `target` from `start` to `end`. `source` must hold the same values there, and is used as scratch space. */
function mergeSort(source, target, start, end, compare) {
  const middle = (start + end) >>> 1;
  if (middle - start > 1) mergeSort(target, source, start, middle, compare);
  if (end - middle > 1) mergeSort(target, source, middle, end, compare);
  let left = start;
  let right = middle;
  let next = start;
  while (left < middle && right < end) {
    target[next++] = compare(source[right], source[left]) < 0 ? source[right++] : source[left++];
  }
  while (left < middle) target[next++] = source[left++];
  while (right < end) target[next++] = source[right++];
}

function sortWith(list, compare) {
  const length = Math.trunc(list.length);
  const values = [];
  let present = 0;
  for (let index = 0; index < length; index++) {
    if (!(index in list)) continue;
    const value = list[index];
    if (value !== undefined) values.push(value);
    present++;
  }
  mergeSort(values.slice(), values, 0, values.length, compare);
  // `undefined` follows the other values, and holes come last.
  for (let index = 0; index < present; index++) list[index] = values[index];
  for (let index = present; index < length; index++) delete list[index];
  return list;
}

// The engine handles the default order, and reports invalid arguments.
install(
  {
    sort(compare) {
      if (typeof compare !== "function" || this == null) return engineSort.call(this, compare);
      return sortWith(Object(this), compare);
    },
    toSorted(compare) {
      if (typeof compare !== "function" || this == null) return engineToSorted.call(this, compare);
      return sortWith(Array.prototype.toSpliced.call(this), compare);
    },
  },
  Array.prototype,
);
