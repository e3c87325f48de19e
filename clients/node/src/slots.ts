// A table for values that come and go with each request.
//
// A `Map` or `Set` would do, but under such use V8 replaces its storage all the time. The old
// storage keeps ended requests alive until a full collection, which costs more than the check.

/** More than any table here ever holds. */
const SLOTS_MAX = 2 ** 16;
const TURNS = 2 ** 14;

export class Slots<T> {
  private readonly keys: number[] = [];
  private readonly items: (T | undefined)[] = [];
  private readonly free: number[] = [];
  private turn = 0;

  get size(): number {
    return this.items.length - this.free.length;
  }

  /** Gives a key above 0. It differs from the recent keys of the same slot. */
  add(item: T): number {
    const slot = this.free.pop() ?? this.items.length;
    this.turn = (this.turn % (TURNS - 1)) + 1;
    this.items[slot] = item;
    return (this.keys[slot] = this.turn * SLOTS_MAX + slot);
  }

  get(key: number): T | undefined {
    const slot = key % SLOTS_MAX;
    return this.keys[slot] === key ? this.items[slot] : undefined;
  }

  delete(key: number): void {
    if (this.get(key) === undefined) return;
    this.items[key % SLOTS_MAX] = undefined;
    this.free.push(key % SLOTS_MAX);
  }

  /** A copy, in no special order. */
  values(): T[] {
    return this.items.filter((item) => item !== undefined);
  }
}
