/** Verbs for shared capacity: `limit` and `take` use a quota (rate), and `slots` uses a pool (concurrency). */

import { type Abortable, checkCount, checkName, checkOptions, show } from '../arguments.js';
import { type Duration, timeoutMs } from '../durations.js';
import { ConfigError } from '../errors.js';
import { acquire } from '../operations/acquire.js';
import type { AnyFunction } from '../operations/call.js';
import type { SettingsOf } from '../operations/lookup.js';
import { poolSlots } from '../operations/pools.js';
import { waitAndTake } from '../operations/quotas.js';
import {
  leaseSeconds,
  type LimitDeclaration,
  limitSettings,
  type SlotsDeclaration,
  slotsSettings,
  withDeclared,
} from './declarations.js';
import type { Run } from './run.js';
import { checkFunction, perCall, type PerCall, wrap } from './wrapper.js';

const TIMEOUT_MS = 60_000;

interface CapacityOptions<Units> extends Abortable {
  /** The number of units or slots for each call. Defaults to 1. */
  units?: Units | undefined;
  /** The maximum wait for each call. Defaults to 60 seconds. */
  timeout?: Duration | undefined;
}

export type TakeOptions = CapacityOptions<number>;

export interface LimitOptions<This = unknown, Args extends unknown[] = unknown[]>
  extends LimitDeclaration, CapacityOptions<PerCall<number, This, Args>> {}

export interface SlotsOptions<This = unknown, Args extends unknown[] = unknown[]>
  extends SlotsDeclaration, CapacityOptions<PerCall<number, This, Args>> {
  /** How long the slots stay held if this process dies, from 5 seconds to 10 minutes. Defaults to 30 seconds. */
  lease?: Duration | undefined;
}

/** Validates a constant now, and the result of a function at each call. */
function unitsOption(units: PerCall<number, never, never> = 1): (receiver: unknown, args: unknown[]) => number {
  if (typeof units !== 'function') checkCount(units, 'units');
  return (receiver, args) => checkCount(perCall(units, receiver, args), 'units');
}

async function takeUnits(
  run: Run,
  name: string,
  settings: SettingsOf<'allowances'>,
  request: { units: number; timeoutMs: number; signal: AbortSignal | undefined },
): Promise<void> {
  const { id: scopeId } = await run.join(request.signal);
  const space = run.space.pin();
  await withDeclared(space, 'allowances', name, settings, request.signal, ({ id: allowanceId }) =>
    waitAndTake(space, { ...request, label: `limit '${name}'`, allowanceId, scopeId }),
  );
}

export async function take(run: Run, name: string, options: TakeOptions): Promise<void> {
  const { units = 1, timeout, signal } = checkOptions(options, ['units', 'timeout', 'signal'], 'take');
  const request = { units: checkCount(units, 'units'), timeoutMs: timeoutMs(timeout, TIMEOUT_MS), signal };
  await run.monitor(() => takeUnits(run, checkName(name, 'take'), {}, request));
}

export function limit(run: Run, name: string, fn: AnyFunction, options: LimitOptions<never, never>): AnyFunction {
  checkName(name, 'limit');
  if (typeof fn !== 'function') {
    throw new ConfigError(`limit: expected a function, not ${show(fn)}; to take units directly, call take()`);
  }
  checkOptions(options, ['max', 'per', 'mode', 'units', 'timeout', 'signal'], 'limit');
  const [settings, unitsOf] = [limitSettings(options), unitsOption(options.units)];
  const waitMs = timeoutMs(options.timeout, TIMEOUT_MS);
  return wrap(run, fn, {
    signal: options.signal,
    prepare(_, receiver, args) {
      const units = unitsOf(receiver, args);
      return async (signal) => {
        await takeUnits(run, name, settings, { units, timeoutMs: waitMs, signal });
        return {};
      };
    },
  });
}

export function slots(run: Run, name: string, fn: AnyFunction, options: SlotsOptions<never, never>): AnyFunction {
  checkName(name, 'slots');
  checkFunction(fn, 'slots');
  checkOptions(options, ['max', 'units', 'timeout', 'lease', 'signal'], 'slots');
  const [settings, unitsOf] = [slotsSettings(options), unitsOption(options.units)];
  const wait = {
    wait: true,
    timeoutMs: timeoutMs(options.timeout, TIMEOUT_MS),
    leaseSeconds: leaseSeconds(options.lease),
  };
  return wrap(run, fn, {
    signal: options.signal,
    prepare(_, receiver, args) {
      const units = unitsOf(receiver, args);
      return async (signal) => {
        const { id: scopeId } = await run.join(signal);
        const held = await withDeclared(run.space, 'permits', name, settings, signal, ({ id }) =>
          acquire(run.space, poolSlots(`pool '${name}'`, id, scopeId, units), { ...wait, signal }),
        );
        return {
          lease: held.lease,
          end: (value) => held.releaseQuietly().then(() => value),
          fail: () => held.releaseQuietly(),
        };
      };
    },
  });
}
