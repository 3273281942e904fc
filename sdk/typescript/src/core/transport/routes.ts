/**
 * Types that check each request against the generated schema, and the URL of a request.
 *
 * Some reverse proxies decode a path, merge its slashes and resolve its dot segments. A name such as `a/../b` would then
 * address another record. A write with such a path therefore travels in the body of a batch. Reads and long polls cannot,
 * but their paths hold only IDs.
 */

import { show } from '../../config/arguments.js';
import { ValidationError } from '../../errors.js';
import type { components } from './schema.js';

const ESCAPE = /%(?!3A)/; // a colon is common in keys, and means the same after decoding
const MOVABLE = /%2F|\/\.\.?(?:\/|$)/;

/** A request or response body, by its name in the OpenAPI document. */
export type Wire<Name extends keyof components['schemas']> = components['schemas'][Name];

type Routes = Wire<'Routes'>;

/** A method and a path relative to the space, such as `'POST /claims/{key}/renew'`. */
export type Route = keyof Routes;
export type ResponseOf<R extends Route> = Routes[R]['response'];
export type BodyOf<R extends Route> = Routes[R] extends { body: infer Body } ? Body : never;
type QueryOf<R extends Route> = Routes[R] extends { query: infer Query } ? Query : never;
type ParamNames<Path> = Path extends `${string}{${infer Name}}${infer Rest}` ? Name | ParamNames<Rest> : never;

/** The path parameters, query and body of a request to a route. */
export type RequestParts<R extends Route> = ([ParamNames<R>] extends [never]
  ? { params?: never }
  : { params: Record<ParamNames<R>, string> }) &
  ([BodyOf<R>] extends [never] ? { body?: never } : { body: BodyOf<R> }) & { query?: QueryOf<R> };

/** A request that is ready to send. `path` is percent-encoded, and includes the query. */
export interface Operation {
  method: string;
  path: string;
  body?: unknown;
}

/** Builds a request whose path is relative to the space. */
export function operation<R extends Route>(route: R, parts: RequestParts<R>): Operation {
  const {
    params = {},
    query = {},
    body,
  } = parts as { params?: Record<string, string>; query?: object; body?: unknown };
  const [method = '', template = ''] = route.split(' ');
  const path = template.replace(/\{(\w+)\}/g, (_, name: string) => encode(params[name], name));
  const fields = Object.entries(query)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `${name}=${encode(String(value), name)}`);
  return { method, path: fields.length > 0 ? `${path}?${fields.join('&')}` : path, body };
}

/** Makes the path of a request absolute. */
export function inSpace(spaceId: string, request: Operation): Operation {
  return { ...request, path: `/v1/spaces/${encode(spaceId, 'spaceId')}${request.path}` };
}

function encode(text: unknown, what: string): string {
  if (typeof text !== 'string' || text === '' || !text.isWellFormed()) {
    throw new ValidationError(`${what}: must be a non-empty string of valid Unicode, not ${show(text)}`);
  }
  return encodeURIComponent(text);
}

/** Whether a proxy could change the meaning of the path in a percent-encoded target. */
export function mayBeRewritten(target: string): boolean {
  const path = withoutQuery(target);
  return ESCAPE.test(path) || MOVABLE.test(path);
}

/** Throws `ValidationError` if a proxy could turn a path of IDs into that of another record. */
export function requireIds(target: string): void {
  const path = withoutQuery(target);
  if (!MOVABLE.test(path)) return;
  throw new ValidationError(
    `invalid ID in '${decodeURIComponent(path).slice(0, 200)}': an ID has only letters, digits, '_' and '-'; ` +
      'pass the ID that the cluster returned',
  );
}

function withoutQuery(target: string): string {
  return target.split('?', 1)[0]!;
}
