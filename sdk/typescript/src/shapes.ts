// Makes common objects cheaper to create, and has no other effect.
//
// A *shape* is the engine's description of an object's properties, which V8 calls a hidden class. The objects that are
// kept here become part of the *snapshot*, the memory from which every call of a pack starts.
//
// An object moves to another shape with each property that it gains, and the engine frees a shape with its last object.
// Every short-lived object would therefore build all of its shapes again, instead of finding them.

const kept: object[] = [];

/**
 * Keeps `sample`, and an object for each of the shapes that it has had, except for those with private fields.
 *
 * @internal
 */
export function keepShapes(sample: object): void {
  const properties = Object.getOwnPropertyDescriptors(sample) as PropertyDescriptorMap;
  const keys = Reflect.ownKeys(sample);
  for (let count = 0; count < Math.max(keys.length, 1); count++) {
    const stage = Array.isArray(sample) ? [] : Object.create(Object.getPrototypeOf(sample));
    for (const key of keys.slice(0, count)) Object.defineProperty(stage, key, properties[key]);
    kept.push(stage);
  }
  kept.push(sample);
}
