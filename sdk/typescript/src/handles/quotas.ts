/** A quota (`allowance` in the HTTP API) is a rate limit shared by all workers in a space. */

import { hasCode } from '../codes.js';
import { type Abortable, checkCount, checkMs, checkOptions } from '../config/arguments.js';
import {
  describeRef,
  type Keyed,
  keyOption,
  type QuotaMode,
  type ResourceRef,
  withId,
  withKey,
} from '../core/resources/lookup.js';
import { remove, update } from '../core/resources/resource-settings.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { currentJob } from '../core/work/job-context.js';
import { TimeoutError } from '../errors.js';
import { waitAndTake } from '../limits/capacity.js';

export type QuotaSettings = Wire<'AllowanceSettings'>;
export type QuotaStatus = Wire<'AllowanceView'>;
/** Units that were taken, and the units `remaining` in the window afterwards. */
export type Consumption = Wire<'AllowanceConsumed'>;

export interface QuotaTakeOptions extends Abortable, Keyed {
  /** Defaults to 1. */
  units?: number | undefined;
  /** Whether to join the quota's FIFO wait queue if the units are not available. Defaults to true. */
  wait?: boolean | undefined;
  /** The maximum wait. Defaults to 30,000. */
  timeoutMs?: number | undefined;
}

/** Creates, updates and deletes the quotas of a space. Available as `rs.quotas`. */
export class QuotasAPI {
  readonly #space: Space;

  /** @internal */
  constructor(space: Space) {
    this.#space = space;
  }

  /**
   * Creates a quota if it does not exist. Throws `ConflictError` if it exists with different settings.
   *
   * Without `mode`, a new quota is `FIXED` and an existing one may have any mode.
   */
  async ensure(
    name: string,
    options: { unitsPerWindow: number; windowSeconds: number; mode?: QuotaMode },
  ): Promise<QuotaSettings> {
    checkOptions(options, ['unitsPerWindow', 'windowSeconds', 'mode'], 'quotas.ensure');
    const body = {
      unitsLimit: checkCount(options.unitsPerWindow, 'unitsPerWindow'),
      windowSeconds: checkCount(options.windowSeconds, 'windowSeconds', 1, 86_400),
      mode: options.mode,
    };
    return this.#space.call('PUT /allowances/by-name/{name}', { params: { name }, body });
  }

  /** Changes the given settings for all workers at once. Units that were already taken still count. */
  async update(
    name: string,
    options: { unitsPerWindow?: number | undefined; windowSeconds?: number | undefined; mode?: QuotaMode | undefined },
  ): Promise<QuotaSettings> {
    const { unitsPerWindow, windowSeconds, mode } = checkOptions(
      options,
      ['unitsPerWindow', 'windowSeconds', 'mode'],
      'quotas.update',
    );
    if (unitsPerWindow !== undefined) checkCount(unitsPerWindow, 'unitsPerWindow');
    if (windowSeconds !== undefined) checkCount(windowSeconds, 'windowSeconds', 1, 86_400);
    return update(this.#space, 'allowances', name, { unitsLimit: unitsPerWindow, windowSeconds, mode });
  }

  /** Deletes a quota. Throws `ConflictError` while a client waits for it, or a queue or job requires it. */
  delete(name: string): Promise<void> {
    return remove(this.#space, 'allowances', name);
  }
}

/** One run's access to a quota. Returned by `run.quota(name)`. */
export class AllowanceRef {
  readonly scopeId: string;
  readonly #space: Space;
  readonly #quota: ResourceRef;

  /** @internal */
  constructor(space: Space, scopeId: string, quota: ResourceRef) {
    this.#space = space;
    this.scopeId = scopeId;
    this.#quota = quota;
  }

  /**
   * Takes units from the quota.
   *
   * @throws TimeoutError The units were not granted within `timeoutMs`, or are not available and `wait` is false.
   */
  async take(options: QuotaTakeOptions = {}): Promise<Consumption> {
    const {
      units = 1,
      wait = true,
      signal,
    } = checkOptions(options, ['units', 'key', 'wait', 'timeoutMs', 'signal'], 'take');
    const key = keyOption(options);
    const timeoutMs = checkMs(options.timeoutMs ?? 30_000, 'timeoutMs');
    if (wait) currentJob()?.throwIfEnded();
    const tried = await this.tryTake({ units, signal, ...(key !== undefined && { key }) });
    if (tried.kind === 'consumed') return tried.consumption;
    const label = `quota ${describeRef(this.#quota)}`;
    if (!wait) {
      const message = `${withKey(label, key)}: the units are not available now; retry later, or pass wait: true`;
      throw new TimeoutError(message, { code: 'WAIT_TIMEOUT' });
    }
    return this.#use(signal, async (params) => {
      const take = { ...params, label, scopeId: this.scopeId, units, key, timeoutMs, signal };
      const consumptionId = await waitAndTake(this.#space, take);
      // The units were taken, so the call must succeed.
      const { windowStart, remaining } = await this.#space
        .call('GET /allowances/{allowanceId}', { params, query: { key }, signal })
        .catch(() => ({ windowStart: '', remaining: 0 }));
      return { consumptionId, units, windowStart, remaining };
    });
  }

  /** Takes units if they are available now, no other client is waiting, and the quota is not in a cooldown. */
  async tryTake(
    options: Pick<QuotaTakeOptions, 'units' | 'key' | 'signal'> = {},
  ): Promise<{ kind: 'consumed'; consumption: Consumption } | { kind: 'exhausted' }> {
    const { units = 1, signal } = checkOptions(options, ['units', 'key', 'signal'], 'tryTake');
    const key = keyOption(options);
    const body = { scopeId: this.scopeId, holder: this.#space.identity.holder, units: checkCount(units, 'units'), key };
    try {
      return {
        kind: 'consumed',
        consumption: await this.#use(signal, (params) =>
          this.#space.call('POST /allowances/{allowanceId}/consume', { params, body, signal }),
        ),
      };
    } catch (error) {
      if (!hasCode(error, 'ALLOWANCE_EXHAUSTED', 'ALLOWANCE_COOLDOWN')) throw error;
      return { kind: 'exhausted' };
    }
  }

  /**
   * Stops granting units to all workers for a time, for example after the provider returns 429.
   *
   * @param seconds From 1 to 3600, rounded up. A longer cooldown that is already active is not shortened.
   * @param reason A note for operators.
   */
  async cooldown(seconds: number, reason?: string, options: Keyed = {}): Promise<{ cooldownUntil: string }> {
    const key = keyOption(checkOptions(options, ['key'], 'cooldown'));
    const whole = checkCount(typeof seconds === 'number' ? Math.ceil(seconds) : seconds, 'seconds', 1, 3600);
    const body = { seconds: whole, reason, key };
    return this.#use(undefined, (params) =>
      this.#space.call('POST /allowances/{allowanceId}/cooldown', { params, body }),
    );
  }

  /** Returns the quota's settings and current usage, or that of one key. */
  async status(options: Keyed = {}): Promise<QuotaStatus> {
    const key = keyOption(checkOptions(options, ['key'], 'status'));
    return this.#use(undefined, (params) =>
      this.#space.call('GET /allowances/{allowanceId}', { params, query: { key } }),
    );
  }

  #use<T>(signal: AbortSignal | undefined, use: (params: { allowanceId: string }) => Promise<T>): Promise<T> {
    return withId(this.#space, 'allowances', this.#quota, signal, (allowanceId) => use({ allowanceId }));
  }
}
