/**
 * Reads and copies the arguments of `fetch`.
 *
 * `fetch` reads its arguments when it is called, so a loop may change its URL, options or buffer for the next request. A
 * wrapper must therefore either send a request before its first `await`, or copy the arguments by then.
 */

export type FetchArguments = Parameters<typeof fetch>;

/** Returns arguments that their caller cannot change any more. A body must be text or bytes, or else be read at once. */
export function copyOf(...[input, init]: FetchArguments): FetchArguments {
  const copy = init && { ...init };
  if (copy?.headers) copy.headers = new Headers(copy.headers);
  if (copy?.body instanceof Uint8Array) copy.body = new Uint8Array(copy.body);
  return [input instanceof URL ? new URL(input) : input, copy];
}

/**
 * Returns the text of a body that is in memory. That of a `Request` can only be read asynchronously.
 *
 * A stream is left alone, because it may be an upload that ends only once the server has responded.
 */
export function contentOf([input, init]: FetchArguments): string | Promise<string> | undefined {
  const body = init?.body;
  if (typeof body === 'string') return body;
  if (body instanceof Uint8Array) return new TextDecoder().decode(body);
  if (body || !(input instanceof Request) || input.body === null || input.bodyUsed || input.body.locked)
    return undefined;
  const clone = input.clone();
  try {
    // A `Request` does not show where its body comes from, but the Fetch standard refuses this mode for a stream.
    return new Request(clone, { method: 'POST', mode: 'no-cors' }).text();
  } catch {
    clone.body!.cancel().catch(() => {}); // or the clone would keep all of the upload in memory
    return undefined;
  }
}
