/** Finishes requests in the background after an outage or an abort. */

import { hasCode, isOutage, isTransient, mayHaveApplied } from '../../codes.js';
import { LeaseLostError, RunstateError, UnavailableError } from '../../errors.js';
import { spareMs } from '../leases/lease.js';
import { sleep, waitAtMost } from '../runtime/clock.js';
import { debug, describeError } from '../runtime/log.js';
import { type Retries, retry } from '../runtime/retry.js';
import { operation, type RequestParts, type ResponseOf, type Route } from '../transport/routes.js';
import type { Reply, SendOptions } from '../transport/transport.js';
import type { Space } from './space.js';

const FIRST_RETRY_MS = 1000;
const CHECK_MS = 1000; // a renewal can also bring the end of a lease forward
const LATER_RETRY_MS = [5000, 30_000, 120_000, 600_000];
const LASTING_CODES = ['OPERATIONS_EXHAUSTED', 'SPACE_SUSPENDED']; // these end too, but too late for a caller that waits

/**
 * Makes an idempotent call once, and retries it in the background if the cluster is unavailable. Never throws.
 *
 * @param failure The start of the warning if the call finally fails.
 */
export function sendWithRetries(space: Space, failure: string, call: () => Promise<unknown>): Promise<void> {
  const retries: Retries<unknown> = { when: isOutage, delayMs: (count) => LATER_RETRY_MS[count] ?? Infinity };
  return endInTime(sendThenRetry(space, failure, call, retries));
}

/**
 * Records what was used. After an outage or a temporary rejection, this retries in the background until the client is
 * closed or the process ends. Never throws.
 *
 * @param failure The start of the warning if the call is delayed or fails.
 * @param call Sends the request. Its argument says whether an earlier attempt may have been applied.
 */
export function sendCharge(space: Space, failure: string, call: (inDoubt: boolean) => Promise<unknown>): Promise<void> {
  const { session } = space;
  let inDoubt = false;
  const send = (): Promise<unknown> =>
    call(inDoubt).catch((error: unknown) => {
      inDoubt ||= mayHaveApplied(error, undefined);
      throw error;
    });
  const retries: Retries<unknown> = {
    when: (error) => isTransient(error) || hasCode(error, ...LASTING_CODES),
    delayMs: (count) => LATER_RETRY_MS[Math.min(count, 1)]!,
    resend: (ms) => new Promise((sent, failed) => session.background.spawnLater(ms, () => send().then(sent, failed))),
  };
  return endInTime(sendThenRetry(space, failure, send, retries, `${failure}, retrying while the process runs`));
}

/**
 * Waits for a release or a charge, but no longer if the calling work is about to lose its lease.
 *
 * In an outage, that work could otherwise return only after its signal, and its result would be discarded.
 */
async function endInTime(sending: Promise<void>): Promise<void> {
  if (spareMs() === Infinity) return sending;
  let isSent = false;
  const sent = sending.finally(() => (isSent = true));
  while (!isSent && spareMs() > 0) await waitAtMost(sent, Math.min(spareMs(), CHECK_MS));
}

async function sendThenRetry(
  { session }: Space,
  failure: string,
  send: () => Promise<unknown>,
  retries: Retries<unknown>,
  delayed?: string,
): Promise<void> {
  const warn = (error: unknown, start = failure): void => session.warn(`${start}: ${describeError(error)}`);
  try {
    await send();
  } catch (error) {
    if (!retries.when(error)) return warn(error);
    if (delayed !== undefined) warn(error, delayed);
    session.background.spawn(() => sleep(FIRST_RETRY_MS).then(() => retry(send, retries).catch(warn)));
  }
}

/**
 * Sends a request that takes a resource away from other clients.
 *
 * If the caller aborts or the outcome is unknown, a background task resends the request with the same idempotency key,
 * which replays the missed response, and passes that to `undo`.
 *
 * @param reversible False if `undo` cannot reverse all of it. The key is then withdrawn first, so that resending a
 *   request that never arrived has no effect.
 */
export async function createOrUndo<R extends Route>(
  space: Space,
  route: R,
  parts: RequestParts<R> & Pick<SendOptions, 'busyUntil'>,
  undo: (created: ResponseOf<R>) => Promise<unknown>,
  signal: AbortSignal | undefined,
  reversible = true,
): Promise<Reply<ResponseOf<R>>> {
  signal?.throwIfAborted();
  const [request, idempotencyKey] = [operation(route, parts), space.newKey()];
  const replay = async (): Promise<{ body: ResponseOf<R> }> => {
    if (!reversible) await space.send(operation('POST /messages/withdraw', { body: { idempotencyKey } }));
    return space.send<ResponseOf<R>>(request, { idempotencyKey });
  };
  const replayAndUndo = async (): Promise<void> => {
    const created = await replay().catch((error: unknown) => {
      if (!(error instanceof RunstateError) || error instanceof UnavailableError) throw error;
      debug('%s created nothing to undo: %s', route, error.message);
    });
    if (created) await undo(created.body);
  };
  try {
    const { busyUntil } = parts;
    const reply = await space.send<ResponseOf<R>>(request, { idempotencyKey, busyUntil, signal });
    space.acknowledge(idempotencyKey);
    return reply;
  } catch (error) {
    // A request that was only shed needs no undoing.
    if (mayHaveApplied(error, signal) && space.isInDoubt(idempotencyKey)) {
      space.session.background.spawn(() =>
        sendWithRetries(space, `failed to undo an abandoned ${route}`, replayAndUndo),
      );
    }
    throw error;
  }
}

/** Waits for a request that gives a lease back. A lease that was already lost needs no giving back. */
export async function ignoreLoss(sending: Promise<unknown>): Promise<void> {
  try {
    await sending;
  } catch (error) {
    if (!(error instanceof LeaseLostError)) throw error;
    debug('a lease was lost before it was given back: %s', error.message);
  }
}
