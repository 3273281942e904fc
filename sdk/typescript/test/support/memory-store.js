// A payload store that can have an outage.

export const LARGE = 'Grüße 😀 '.repeat(10_000);

export class MemoryStore {
  objects = new Map();
  /** The number of the next requests that fail. */
  outage = 0;
  failed = 0;

  async put(name, content) {
    this.#throwIfDown();
    this.objects.set(name, content);
  }

  async get(name) {
    this.#throwIfDown();
    return this.objects.get(name);
  }

  #throwIfDown() {
    if (this.outage === 0) return;
    this.outage--;
    this.failed++;
    throw new Error('https://user:secret@store.test/bucket?signature=secret is down');
  }
}
