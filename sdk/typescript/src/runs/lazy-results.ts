/**
 * Keeps a generator or a stream in the `use` block that has returned it.
 *
 * Its code runs only when it is read, and in the async context of the reader. The methods are replaced on the object
 * itself, because a wrapper would lose its class, such as a framework's `Response`.
 */

/** Runs a task in the block. */
export type Enter = <T>(task: () => T) => T;

type Method = (...args: unknown[]) => unknown;

const STEPS = ['next', 'return', 'throw'];

export function isGenerator(value: unknown): value is object {
  return /^\[object (Async)?Generator]$/.test(Object.prototype.toString.call(value));
}

/** Binds a generator, a `ReadableStream` or the body of a `Response`. Any other value is left alone. */
export function bindLazyResult(value: unknown, enter: Enter): void {
  if (isGenerator(value)) bindMethods(value, STEPS, enter);
  else if (value instanceof ReadableStream) bindStream(value, enter);
  else if (value instanceof Response) bindLazyResult(value.body, enter);
}

function bindStream(stream: ReadableStream, enter: Enter): void {
  bindMethods(stream, ['cancel'], enter);
  for (const name of ['getReader', 'values', Symbol.asyncIterator]) {
    wrap(stream, name, (open, args) => bindMethods(open(...args) as object, ['read', 'cancel', ...STEPS], enter));
  }
  // These read without the methods above. They must not run in the block, since their destination is the reader's code.
  for (const name of ['pipeTo', 'pipeThrough', 'tee'] as const) {
    wrap(stream, name, (_, args) => (relay(stream)[name] as Method)(...args));
  }
}

/** Returns a stream that reads another through `getReader`. */
function relay(stream: ReadableStream): ReadableStream {
  const reader = stream.getReader();
  const pull = async (controller: ReadableStreamDefaultController): Promise<void> => {
    const result = await reader.read();
    if (result.done) controller.close();
    else controller.enqueue(result.value);
  };
  return new ReadableStream({ pull, cancel: (reason) => reader.cancel(reason) }, { highWaterMark: 0 });
}

function bindMethods(target: object, names: string[], enter: Enter): object {
  for (const name of names) wrap(target, name, (method, args) => enter(() => method(...args)));
  return target;
}

/** Replaces a method of one object, if it has that. */
function wrap(target: object, name: PropertyKey, call: (method: Method, args: unknown[]) => unknown): void {
  const method = (Reflect.get(target, name) as Method | undefined)?.bind(target);
  if (method === undefined) return;
  const value: Method = (...args) => call(method, args);
  Object.defineProperty(target, name, { value, configurable: true, writable: true });
}
