// A slot map for short-lived, per-request values.
//
// With this much churn, V8 constantly reallocates the backing store of a `Map` or `Set`. The old
// stores keep completed requests alive until a full garbage collection, which costs more than the
// rate limit check itself.

/** Exceeds the number of items that any `Slots` in this package holds. */
const SLOTS_MAX = 2 ** 16;
const TURNS = 2 ** 14;

/** A collection that assigns an integer key to each item, and reuses the slots of deleted items. */
export class Slots<T> {
  private readonly keys: number[] = [];
  private readonly items: (T | undefined)[] = [];
  private readonly free: number[] = [];
  private turn = 0;

  /** The number of items. */
  get size(): number {
    return this.items.length - this.free.length;
  }

  /** Adds an item and returns a positive key, which differs from the slot's recent keys. */
  add(item: T): number {
    const slot = this.free.pop() ?? this.items.length;
    this.turn = (this.turn % (TURNS - 1)) + 1;
    this.items[slot] = item;
    return (this.keys[slot] = this.turn * SLOTS_MAX + slot);
  }

  /** Returns the item for `key`, or `undefined` if the item was deleted. */
  get(key: number): T | undefined {
    const slot = key % SLOTS_MAX;
    return this.keys[slot] === key ? this.items[slot] : undefined;
  }

  /** Deletes the item for `key`, if present. */
  delete(key: number): void {
    if (this.get(key) === undefined) return;
    this.items[key % SLOTS_MAX] = undefined;
    this.free.push(key % SLOTS_MAX);
  }

  /** Returns the items as a new array, in no particular order. */
  values(): T[] {
    return this.items.filter((item) => item !== undefined);
  }
}
