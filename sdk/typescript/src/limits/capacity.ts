/**
 * Verbs for shared capacity: `limit` and `take` use a quota (rate), and `slots` uses a pool (concurrency).
 *
 * The quota and pool handles share their requests.
 */

import {
  type Abortable,
  checkCount,
  checkName,
  checkOptions,
  type Duration,
  show,
  timeoutMs,
} from '../config/arguments.js';
import {
  alreadyDeclared,
  checkAtServe,
  leaseSeconds,
  type LimitDeclaration,
  limitSettings,
  type SlotsDeclaration,
  slotsSettings,
  withDeclared,
} from '../core/resources/declarations.js';
import { checkKey, type Keyed, keyOption, type LimitKey, type SettingsOf, withKey } from '../core/resources/lookup.js';
import { isChecking } from '../core/runtime/call-state.js';
import { clamp, now } from '../core/runtime/clock.js';
import { createOrUndo, sendWithRetries } from '../core/session/background-retry.js';
import type { Space } from '../core/session/space.js';
import { operation, type Wire } from '../core/transport/routes.js';
import { type Poll, pollWhile } from '../core/waits/long-poll.js';
import type { AnyFunction } from '../core/work/call-tracking.js';
import { type Account, Bill } from '../core/work/charges.js';
import type { Ending } from '../core/work/endings.js';
import { currentJob, waiterFields } from '../core/work/job-context.js';
import { keepingBusy } from '../durable/state/routines.js';
import { ConfigError, TimeoutError } from '../errors.js';
import type { Run } from '../runs/run.js';
import { acquire, type Acquisition, adopt, giveBack, isOverdue, overtime, type Resource } from './acquire.js';
import type { CallHooks } from './calls/hooks.js';
import { billed, checkFunction, perCall, type PerCall, wrap } from './calls/wrapper.js';
import { type Hold, holdDeclared, holdStage } from './holds.js';

const TIMEOUT_MS = 60_000;
const TTL_SECONDS = { min: 5, max: 3600 };
const TTL_MARGIN_SECONDS = 2; // the waiter outlives the caller's timeout, so that the client cancels it first

type Waiter = Wire<'AllowanceWaiterView'>;

interface CapacityOptions<Units> extends Abortable {
  /** The number of units or slots for each call. Defaults to 1. */
  units?: Units | undefined;
  /** The maximum wait for each call. Defaults to 60 seconds. */
  timeout?: Duration | undefined;
}

interface WrapperOptions<This, Args extends unknown[]> extends CapacityOptions<PerCall<number, This, Args>> {
  /** Applies `max` to each key separately, such as a tenant, host or model. */
  key?: PerCall<LimitKey, This, Args>;
}

export type TakeOptions = CapacityOptions<number> & Keyed;

export interface LimitOptions<This = unknown, Args extends unknown[] = unknown[], R = unknown>
  extends LimitDeclaration, WrapperOptions<This, Args> {
  /**
   * Computes the units that a call used from its result. With `'reported'`, they are those passed to `reportUnits`.
   *
   * `units` is then an estimate: unused units are refunded, and an excess delays later calls.
   */
  cost?: ((result: R) => number | PromiseLike<number>) | 'reported' | undefined;
}

export interface SlotsOptions<This = unknown, Args extends unknown[] = unknown[]>
  extends SlotsDeclaration, WrapperOptions<This, Args> {
  /**
   * How long the slots stay held if this process dies, from 5 seconds to 10 minutes. By default, it is
   * 30 seconds, or two minutes while the cluster is slow.
   */
  lease?: Duration | undefined;
}

export function limit(
  home: Run,
  name: string,
  fn: AnyFunction,
  options: LimitOptions<never, never, never>,
): AnyFunction {
  checkName(name, 'limit');
  if (typeof fn !== 'function') {
    throw new ConfigError(`limit: expected a function, not ${show(fn)}; to take units directly, call take()`);
  }
  const { cost } = checkOptions(options, ['max', 'per', 'mode', 'units', 'cost', 'key', 'timeout', 'signal'], 'limit');
  if (cost !== undefined) {
    checkFunction(fn, 'limit');
    if (cost !== 'reported' && typeof cost !== 'function') {
      throw new ConfigError(`cost: must be a function of the result, or 'reported', not ${show(cost)}`);
    }
  }
  const settings = limitSettings(options);
  checkAtServe(home.space, 'allowances', name, settings);
  const keyOf = perCallKey(options);
  const unitsOf = unitsOption(options.units, cost === undefined ? 1 : 0);
  const waitMs = timeoutMs(options.timeout, TIMEOUT_MS);
  return wrap(home, fn, {
    signal: options.signal,
    constant: isConstant(options),
    busyBegin: `the wait for limit '${name}'`,
    prepare(run, call, receiver, args) {
      const units = unitsOf(receiver, args);
      const key = keyOf(receiver, args);
      const bill = (space: Space, hold: Hold): CallHooks => {
        const settle: Account['settle'] = (total, send) =>
          hold.settle({ quotas: [{ name, units: Number(total) }] }, send);
        const estimate = BigInt(Math.min(units, hold.request.requirements.quotas![0]!.units!)); // the hold may be capped
        const account = { kind: 'limit', name, space, settle } as const;
        return billed(new Bill(call, account, estimate, cost === 'reported' ? undefined : cost));
      };
      return {
        async begin(signal) {
          const request = { units, key, timeoutMs: waitMs, signal };
          if (cost === undefined) return takeUnits(run, name, settings, request).then(() => ({}));
          const { space, hold } = await holdUnits(run, name, settings, request);
          return bill(space, hold);
        },
        stage({ space, scopeId, signal }) {
          const found = alreadyDeclared(space, 'allowances', name, settings);
          if (found === undefined || units > found.unitsLimit) return undefined;
          if (cost === undefined)
            return { request: { quota: { allowanceId: found.id, units, key } }, timeoutMs: waitMs, adopt: () => ({}) };
          const requirements = { quotas: [{ name, units: Math.max(units, 1), key }] };
          const request = { label: withKey(`limit '${name}'`, key), scopeId, requirements, timeoutMs: waitMs, signal };
          return holdStage(space, request, (hold) => bill(space, hold));
        },
      };
    },
  });
}

export async function take(run: Run, name: string, options: TakeOptions): Promise<void> {
  const { units = 1, timeout, signal } = checkOptions(options, ['units', 'key', 'timeout', 'signal'], 'take');
  const key = keyOption(options);
  const request = { units: checkCount(units, 'units'), key, timeoutMs: timeoutMs(timeout, TIMEOUT_MS), signal };
  if (isChecking()) return;
  const taking = run.monitor(() => takeUnits(run, checkName(name, 'take'), {}, request));
  await keepingBusy(`the wait for limit '${name}'`, taking);
}

interface UnitsRequest {
  units: number;
  key: string | undefined;
  timeoutMs: number;
  signal: AbortSignal | undefined;
}

async function takeUnits(
  run: Run,
  name: string,
  settings: SettingsOf<'allowances'>,
  request: UnitsRequest,
): Promise<void> {
  const { id: scopeId } = await run.join(request.signal);
  const space = run.space.pin();
  await withDeclared(space, 'allowances', name, settings, request.signal, ({ id: allowanceId }) =>
    waitAndTake(space, { ...request, label: `limit '${name}'`, allowanceId, scopeId }),
  );
}

/** Takes estimated units through a hold, which is settled with the actual number. */
async function holdUnits(
  run: Run,
  name: string,
  settings: SettingsOf<'allowances'>,
  { units, key, timeoutMs, signal }: UnitsRequest,
): Promise<{ space: Space; hold: Hold }> {
  const { id: scopeId } = await run.join(signal);
  const space = run.space.pin();
  const request = { label: withKey(`limit '${name}'`, key), scopeId, timeoutMs, signal };
  return { space, hold: await holdDeclared(space, { quotas: [{ name, settings, units, key }] }, request) };
}

export interface Take {
  /** Names the quota in messages. */
  label: string;
  allowanceId: string;
  scopeId: string;
  units: number;
  key: string | undefined;
  timeoutMs: number;
  signal: AbortSignal | undefined;
}

/**
 * Waits in the quota's FIFO queue until the units are granted, and returns the consumption's ID. Throws `TimeoutError`.
 *
 * Granted units are spent, even if the caller has aborted. The client cancels a waiter when its caller stops waiting,
 * even if the response that created it was lost.
 */
export async function waitAndTake(space: Space, take: Take): Promise<string | undefined> {
  currentJob()?.throwIfEnded();
  const until = now() + take.timeoutMs;
  // After a waiter ends without a grant, joining again shows whether the run has ended or the request is too large.
  do {
    const waiter = await waitOnce(space, take, until);
    if (waiter.state === 'GRANTED') return waiter.consumptionId;
  } while (now() < until);
  const units = `${take.units} ${take.units === 1 ? 'unit' : 'units'}`;
  throw new TimeoutError(
    `${withKey(take.label, take.key)}: failed to take ${units} within ${take.timeoutMs} ms; retry, or allow a longer timeout`,
    { code: 'WAIT_TIMEOUT' },
  );
}

async function waitOnce(
  space: Space,
  { label, allowanceId, scopeId, units, key, signal }: Take,
  until: number,
): Promise<Waiter> {
  const isWaiting = (waiter: Waiter): boolean => waiter.state === 'WAITING';
  // The response shows whether the waiter was granted first.
  const leave = ({ waiterId }: Waiter): Promise<Waiter> =>
    space.call('POST /allowance-waiters/{waiterId}/cancel', { params: { waiterId } });
  const abandon = (waiter: Waiter): Promise<void> =>
    sendWithRetries(space, `${label}: failed to cancel a waiter, so it stays queued until it expires`, () =>
      leave(waiter),
    );

  const ttlSeconds = Math.ceil(clamp((until - now()) / 1000 + TTL_MARGIN_SECONDS, TTL_SECONDS.min, TTL_SECONDS.max));
  const body = { scopeId, holder: space.identity.holder, units, key, ttlSeconds, ...waiterFields(space) };
  const request = { params: { allowanceId }, body, busyUntil: until };
  const { body: joined } = await createOrUndo(space, 'POST /allowances/{allowanceId}/wait', request, abandon, signal);
  if (!isWaiting(joined)) return joined;
  const params = { waiterId: joined.waiterId };
  const poll: Poll<Waiter> = (waitMs, options) =>
    space.call('GET /allowance-waiters/{waiterId}', { params, query: { waitMs }, ...options });
  try {
    const waiter = await pollWhile(space, poll, isWaiting, { until, signal });
    return isWaiting(waiter) ? await leave(waiter) : waiter;
  } catch (error) {
    space.session.background.spawn(() => abandon(joined));
    throw error;
  }
}

export function slots(home: Run, name: string, fn: AnyFunction, options: SlotsOptions<never, never>): AnyFunction {
  checkName(name, 'slots');
  checkFunction(fn, 'slots');
  checkOptions(options, ['max', 'units', 'key', 'timeout', 'lease', 'signal'], 'slots');
  const settings = slotsSettings(options);
  checkAtServe(home.space, 'permits', name, settings);
  const unitsOf = unitsOption(options.units);
  const keyOf = perCallKey(options);
  const wait = {
    wait: true,
    timeoutMs: timeoutMs(options.timeout, TIMEOUT_MS),
    isDefaultTimeout: options.timeout === undefined,
    leaseSeconds: leaseSeconds(options.lease),
  };
  return wrap(home, fn, {
    signal: options.signal,
    constant: isConstant(options),
    prepare(run, _, receiver, args) {
      const units = unitsOf(receiver, args);
      const key = keyOf(receiver, args);
      const slotsOf = (id: string, scopeId: string) => poolSlots(`pool '${name}'`, id, scopeId, units, key);
      return {
        async begin(signal) {
          const { id: scopeId } = await run.join(signal);
          const held = await withDeclared(run.space, 'permits', name, settings, signal, ({ id }) =>
            acquire(run.space, slotsOf(id, scopeId), { ...wait, signal }),
          );
          return heldSlots(held);
        },
        stage({ space, scopeId, signal }) {
          const found = alreadyDeclared(space, 'permits', name, settings);
          if (found === undefined) return undefined;
          const resource = slotsOf(found.id, scopeId);
          const seconds = wait.leaseSeconds;
          return {
            request: { pool: { permitId: found.id, units, key, leaseSeconds: seconds } },
            timeoutMs: wait.timeoutMs,
            overtime: overtime(resource, wait.timeoutMs),
            adopt: async ({ pool }, sentAt) =>
              heldSlots(await adopt(space, resource, { granted: pool!, sentAt, seconds }, signal)),
            undo: ({ pool }) => giveBack(space, resource, pool!),
          };
        },
      };
    },
  });
}

function heldSlots(held: Acquisition<Wire<'UnitsGranted'>>): CallHooks {
  const { grantId, token } = held.granted;
  const release = (ending: Ending): Promise<void> =>
    ending.defer((send) =>
      held.releaseQuietly((space) => send(space, 'releaseGrant', { params: { grantId }, body: { token } })),
    );
  return {
    lease: held.lease,
    end: (value, ending) => release(ending).then(() => value),
    fail: (_, ending) => release(ending),
  };
}

/** Describes `units` slots of a pool for `acquire`. */
export function poolSlots(
  label: string,
  permitId: string,
  scopeId: string,
  units: number,
  key: string | undefined,
): Resource<Wire<'UnitsGranted'>> {
  return {
    label: withKey(label, key),
    busyCode: 'CAPACITY_UNAVAILABLE',
    isLimit: true,
    target: { permitId, units, key },
    acquire: (fields) =>
      operation('POST /permits/{permitId}/acquire', { params: { permitId }, body: { ...fields, scopeId, units, key } }),
    renew: ({ grantId, token }) => operation('POST /grants/{grantId}/renew', { params: { grantId }, body: { token } }),
    release: ({ grantId, token }, observation) =>
      operation('POST /grants/{grantId}/release', { params: { grantId }, body: { token, observation } }),
    identity: ({ grantId }) => grantId,
    async holders(space) {
      const { grants } = await space.call('GET /permits/{permitId}', { params: { permitId }, query: { key } });
      return grants.filter((grant) => grant.scopeId === scopeId).map((grant) => ({ ...grant, identity: grant.id }));
    },
    async isBlockedByOverdue(space, signal) {
      const pool = await space.call('GET /permits/{permitId}', { params: { permitId }, query: { key }, signal });
      const now = await space.connection.transport.clusterTime(signal);
      const overdue = pool.grants.reduce((sum, grant) => sum + (isOverdue(grant, now) ? grant.units : 0), 0);
      return overdue > 0 && overdue + pool.unitsAvailable >= units;
    },
  };
}

/** Validates a constant now, and the result of a function at each call. */
function unitsOption(
  units: PerCall<number, never, never> = 1,
  low = 1,
): (receiver: unknown, args: unknown[]) => number {
  if (typeof units !== 'function') checkCount(units, 'units', low);
  return (receiver, args) => checkCount(perCall(units, receiver, args), 'units', low);
}

function perCallKey(options: WrapperOptions<never, never>): (receiver: unknown, args: unknown[]) => string | undefined {
  const { key } = options;
  if (typeof key === 'function') return (receiver, args) => checkKey(perCall(key, receiver, args));
  const constant = keyOption(options as Keyed);
  return () => constant;
}

function isConstant({ units, key }: WrapperOptions<never, never>): boolean {
  return typeof units !== 'function' && typeof key !== 'function';
}
