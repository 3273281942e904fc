/** Converts error responses to errors. */

import { mapError } from '../../codes.js';
import type { RunstateError } from '../../errors.js';
import { isPlainObject } from '../runtime/json.js';
import type { Response } from './http.js';
import type { Wire } from './routes.js';

// For responses from a proxy or load balancer, which have no error code.
const CODE_OF_STATUS: Readonly<Record<number, string>> = {
  400: 'VALIDATION_FAILED',
  401: 'UNAUTHENTICATED',
  403: 'FORBIDDEN',
  404: 'NOT_FOUND',
  405: 'METHOD_NOT_ALLOWED',
  409: 'CONFLICT',
  413: 'VALIDATION_FAILED',
  414: 'VALIDATION_FAILED',
  429: 'RATE_LIMITED',
  431: 'VALIDATION_FAILED',
  500: 'INTERNAL',
};

// A node can send these without consulting the log, so they say nothing about an earlier attempt.
const LOCAL_CODES = new Set<unknown>(['RATE_LIMITED', 'RESOURCE_EXHAUSTED']);

export function header(response: Response, name: string): string | undefined {
  return response.headers[name]?.toString();
}

/** Whether an overloaded node rejected this attempt without applying it. That says nothing about an earlier attempt. */
export function isShed({ status, body }: Response): boolean {
  return (
    status === 429 && isPlainObject(body) && isPlainObject(body.error) && body.error.code === 'SERVICE_RATE_LIMITED'
  );
}

/** Returns the results in the body of a batch response, or `undefined` unless there is one for each operation. */
export function batchResults(body: unknown, count: number): Wire<'BatchResult'>[] | undefined {
  const results = isPlainObject(body) ? body.results : undefined;
  const complete = Array.isArray(results) && results.length === count && results.every(isPlainObject);
  return complete ? (results as Wire<'BatchResult'>[]) : undefined;
}

/** Converts one result of a batch to the response that its request would have got alone. */
export function memberResponse({ status, body, retryAfter }: Wire<'BatchResult'>, batch?: Response): Response {
  return { status, body, headers: { ...batch?.headers, 'retry-after': retryAfter?.toString() } };
}

/** Returns the most exact wait. A date is ignored, because the local clock may be wrong. */
function retryAfterSeconds(response: Response): number | undefined {
  const number = (name: string): number => Number(header(response, name) || NaN);
  return [number('retry-after-ms') / 1000, number('retry-after')].find((wait) => wait >= 0 && wait < Infinity);
}

/** Describes an error response that is not a node's. */
function describeStatus(response: Response): string {
  const text = `HTTP status ${response.status}`;
  if (response.status < 400) {
    return `${text}: redirected to ${header(response, 'location')}; set the endpoint to the final URL`;
  }
  if (response.status === 413) {
    return `${text}: a proxy rejected the body as too large; send less, or raise the proxy's limit to 1 MiB`;
  }
  return `${text} from a proxy or another server, not from a node`;
}

/**
 * Whether an error response leaves the request's outcome open.
 *
 * Some proxies report a lost response with a status of their own, such as 524. After an attempt that may have been
 * applied, a page is conclusive only if it rejects the request as invalid, and thus would have rejected that one too.
 */
export function isInconclusive({ status, body }: Response, inDoubt: boolean, attempt: number): boolean {
  if (status < 300) return false;
  if (isPlainObject(body) && isPlainObject(body.error)) return attempt > 1 && LOCAL_CODES.has(body.error.code);
  return status > 504 || (inDoubt && CODE_OF_STATUS[status] !== 'VALIDATION_FAILED');
}

export function responseError(response: Response): RunstateError {
  const { status, body } = response;
  const error = isPlainObject(body) && isPlainObject(body.error) ? body.error : {};
  const text = (value: unknown): string | undefined => (typeof value === 'string' && value ? value : undefined);
  return mapError(text(error.message) ?? describeStatus(response), {
    code: text(error.code) ?? CODE_OF_STATUS[status] ?? 'UNAVAILABLE',
    status,
    requestId: text(error.requestId) ?? header(response, 'x-request-id'),
    retryAfter: retryAfterSeconds(response),
    details: isPlainObject(error.details) ? error.details : undefined,
  });
}

/** Returns the response that a long poll would have got at its timeout, if a node without a leader has stated it. */
export function statedTimeoutResponse(error: RunstateError): Response | undefined {
  const stated = error.details.timeoutResponse as { status: number; body: unknown } | undefined;
  return stated && { ...stated, headers: {} };
}
