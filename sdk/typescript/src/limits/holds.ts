/**
 * Acquires quota units, pool slots and money together, and settles the amounts that were used.
 *
 * A hold is settled even if its lease was lost. The cluster then corrects what it charged at the expiry.
 */

import type { Lease } from '../core/leases/lease.js';
import { declare } from '../core/resources/declarations.js';
import { getByName, type Kind, type Named, uncache } from '../core/resources/lookup.js';
import { clamp, instant } from '../core/runtime/clock.js';
import { formatAmount, parseAmount } from '../core/runtime/money.js';
import { sendCharge } from '../core/session/background-retry.js';
import type { Space } from '../core/session/space.js';
import { operation, type Wire } from '../core/transport/routes.js';
import { sendAlone, type SendEnd } from '../core/work/endings.js';
import { LeaseLostError, NotFoundError, ValidationError } from '../errors.js';
import { acquire, type Acquisition, adopt, giveBack, overtime, type Resource, type Shortage } from './acquire.js';
import type { CallHooks, Stage } from './calls/hooks.js';
import { Charge, transientField } from './reservations.js';

const POSTPONE_MS = 50; // how long a settlement waits for a request that may never come

const SHORTAGES = [
  {
    kind: 'allowance',
    list: 'quotas',
    cause: (name: string) => `limit '${name}' has too few units left or is in a cooldown`,
  },
  { kind: 'permit', list: 'pools', cause: (name: string) => `pool '${name}' has too few free slots` },
  {
    kind: 'budget',
    list: 'budgets',
    cause: (name: string) => `other calls have reserved the rest of budget '${name}'`,
  },
] as const;

type Granted = Wire<'HoldAcquired'>;
export type Requirements = Wire<'HoldRequirements'>;
/** The amounts that were used. A quota or budget that is not listed is charged what was acquired. */
export type Settlement = Omit<Wire<'HoldsSettleRequest'>, 'token' | 'transient'>;

export interface HoldRequest {
  /** Names the hold in messages, such as `meter 'openai'`. */
  label: string;
  scopeId: string;
  requirements: Requirements;
  /** Whether the reserved money is charged, instead of released, if the lease expires. */
  chargeOnExpiry?: boolean;
  /** The label under which the spending is recorded. */
  model?: string | undefined;
  /** The caller asks again if a key refuses, so the cluster does not record that. */
  tentative?: true | undefined;
  /** Without it, the request does not wait, and a shortage is a `ConflictError`. */
  timeoutMs: number | undefined;
  signal: AbortSignal | undefined;
}

export interface Needs {
  /** `units` is an estimate. The hold acquires at least one unit, and at most the quota's limit. */
  quotas?: readonly (Named<'allowances'> & { units: number; key?: string | undefined })[];
  /** The hold acquires one slot of each. */
  pools?: readonly Named<'permits'>[];
  budgets?: readonly (Named<'budgets'> & { reserve: bigint })[];
}

/** Acquires a hold. If a resource was deleted or its limit lowered, this declares it again and retries. */
export async function holdDeclared(
  space: Space,
  { quotas = [], pools = [], budgets = [] }: Needs,
  request: Omit<HoldRequest, 'requirements'>,
): Promise<Hold> {
  const { signal } = request;
  const declareEach = <K extends Kind>(kind: K, resources: readonly Named<K>[]) =>
    Promise.all(resources.map(({ name, settings }) => declare(space, kind, name, settings, signal)));
  const declareQuota = async ({ name, settings, units }: (typeof quotas)[number]) => {
    const found = await declare(space, 'allowances', name, settings, signal);
    if (units <= found.unitsLimit) return found;
    uncache(space, found.id); // its limit may have been raised
    return declare(space, 'allowances', name, settings, signal);
  };
  const resolve = async (): Promise<{ ids: string[]; requirements: Requirements }> => {
    const found = await Promise.all([
      Promise.all(quotas.map(declareQuota)),
      declareEach('permits', pools),
      declareEach('budgets', budgets),
    ]);
    const requirements = {
      quotas: quotas.map(({ name, units, key }, at) => ({
        name,
        units: clamp(units, 1, found[0][at]!.unitsLimit),
        key,
      })),
      pools: pools.map(({ name }) => ({ name, units: 1 })),
      budgets: budgets.map(({ name, reserve }) => ({ name, reserve: formatAmount(reserve) })),
    };
    return { ids: found.flat().map(({ id }) => id), requirements };
  };
  for (let resolved = await resolve(); ;) {
    try {
      return await acquireHold(space, { ...request, requirements: resolved.requirements });
    } catch (error) {
      if (!(error instanceof NotFoundError || error instanceof ValidationError)) throw error;
      const stale = resolved;
      stale.ids.forEach((id) => uncache(space, id));
      resolved = await resolve();
      if (JSON.stringify(resolved) === JSON.stringify(stale)) throw error;
    }
  }
}

/**
 * Waits until all requirements can be met, acquires them and starts renewing the lease.
 *
 * Throws `TimeoutError` if a resource was short for `timeoutMs`, and `BudgetExceededError` if waiting cannot help.
 */
async function acquireHold(unpinned: Space, request: HoldRequest): Promise<Hold> {
  const [space, { timeoutMs, signal }] = [unpinned.pin(), request];
  const settings = { leaseSeconds: undefined, wait: timeoutMs !== undefined, timeoutMs: timeoutMs ?? 0, signal };
  return new Hold(space, request, await acquire(space, holdResource(request), settings));
}

/** Returns the stage that acquires a hold on declared resources. */
export function holdStage(space: Space, request: HoldRequest, use: (hold: Hold) => CallHooks): Stage {
  const [resource, { requirements, chargeOnExpiry, timeoutMs, signal }] = [holdResource(request), request];
  return {
    request: { hold: { requirements, onExpiry: chargeOnExpiry ? 'CHARGE' : undefined } },
    timeoutMs,
    overtime: timeoutMs === undefined ? undefined : overtime(resource, timeoutMs),
    async adopt({ hold }, sentAt) {
      const acquisition = await adopt(space, resource, { granted: hold!, sentAt }, signal);
      return use(new Hold(space, request, acquisition));
    },
    undo: ({ hold }) => giveBack(space, resource, hold!),
  };
}

/** Describes a hold for `acquire`. */
function holdResource(request: HoldRequest): Resource<Granted> {
  const { label, scopeId, requirements, model, chargeOnExpiry, tentative } = request;
  const onExpiry = chargeOnExpiry ? 'CHARGE' : undefined;
  return {
    label,
    busyCode: 'CAPACITY_UNAVAILABLE',
    isLimit: true,
    hasGrace: true, // the money must stay reserved while its work goes on
    acquire: (fields) =>
      operation('POST /holds', { body: { ...fields, scopeId, requirements, onExpiry, model, tentative } }),
    renew: ({ holdId, token }) => operation('POST /holds/{holdId}/renew', { params: { holdId }, body: { token } }),
    release: ({ holdId, token }) => operation('POST /holds/{holdId}/release', { params: { holdId }, body: { token } }),
    identity: ({ holdId }) => holdId,
    withdraw: (idempotencyKey) => operation('POST /holds/withdraw', { body: { idempotencyKey } }),
    explain: (shortage) => explain(requirements, shortage),
  };
}

/** Returns the cause of a timeout. If the cluster did not name the resource, this lists the candidates. */
function explain(requirements: Requirements, shortage: Shortage): string {
  const { kind, key, cooldownUntil } = shortage;
  const name = typeof key === 'string' ? `${String(shortage.name)}[${key}]` : String(shortage.name);
  if (typeof cooldownUntil === 'string') return `limit '${name}' is in a cooldown until ${cooldownUntil}`;
  if (cooldownUntil === null) return `limit '${name}' has too few units left`;
  const short = SHORTAGES.find((each) => each.kind === kind);
  if (short !== undefined) return short.cause(name);
  const causes = SHORTAGES.flatMap(({ list, cause }) => (requirements[list] ?? []).map((each) => cause(each.name)));
  return [...causes, 'the cluster is busy or unreachable'].join(', or ');
}

/** Resources that were acquired together. Only the first `settle` or `release` has an effect, and neither throws. */
export class Hold {
  readonly #lease: Lease;
  readonly #space: Space;
  readonly #granted: Granted;
  readonly #acquiredAt = instant();
  #ending: Promise<void> | undefined;
  #postponed: Settlement | undefined;
  /** Whether the transport has retried a settlement that may have been applied. */
  #retriedInDoubt = false;

  constructor(
    space: Space,
    readonly request: HoldRequest,
    { lease, granted }: Acquisition<Granted>,
  ) {
    this.#space = space;
    this.#lease = lease;
    this.#granted = granted;
  }

  /** Reports what was used, and releases the rest. */
  settle(used: Settlement, send: SendEnd = sendAlone): Promise<void> {
    return this.#end('settle', used, send);
  }

  /** Like `settle`, but the request starts only at `sendPostponed`, after `POSTPONE_MS` or when the client closes. */
  settleSoon(used: Settlement): void {
    this.#postponed = used;
    this.#space.session.background.spawnLater(POSTPONE_MS, () => this.sendPostponed());
  }

  /** Lets a postponed settlement join the batch of the caller's next write. */
  async sendPostponed(): Promise<void> {
    if (this.#postponed) await this.settle(this.#postponed);
  }

  /** Returns everything, because nothing was used. */
  release(send: SendEnd = sendAlone): Promise<void> {
    return this.#end('release', {}, send);
  }

  /** Lets any process find the hold by `label`, and settle it. */
  label(label: string, note: string): Promise<void> {
    const { holdId, token } = this.#granted;
    return sendCharge(this.#space, `failed to label the hold of ${this.request.label}`, () =>
      this.#space.call('POST /holds/{holdId}/label', { params: { holdId }, body: { token, label, note } }),
    );
  }

  /** Frees the slots now, and stops renewing the lease. A later `settle` corrects what its expiry charged. */
  async letExpire(): Promise<void> {
    this.#lease.end();
    for (const { grantId, token } of this.#granted.grants) {
      // After a failure, the expiry frees them.
      await sendAlone(this.#space, 'releaseGrant', { params: { grantId }, body: { token } }).catch(() => {});
    }
  }

  #end(action: 'settle' | 'release', used: Settlement, send: SendEnd): Promise<void> {
    this.#lease.end();
    const { label, requirements } = this.request;
    const budgets = action === 'settle' ? (requirements.budgets ?? []) : [];
    const costs = budgets.map((needed) => `${costOf(needed, used)} to budget '${needed.name}'`).join(', ');
    const failure = `failed to ${action} ${label}${costs && ` and charge ${costs}`}`;
    return (this.#ending ??= sendCharge(this.#space, failure, (inDoubt) => this.#send(action, used, inDoubt, send)));
  }

  async #send(action: 'settle' | 'release', used: Settlement, inDoubt: boolean, send: SendEnd): Promise<void> {
    const [space, { holdId, token, reservations }] = [this.#space, this.#granted];
    const { scopeId, requirements, chargeOnExpiry } = this.request;
    const body = { ...used, token, transient: transientField(this.#acquiredAt) };
    try {
      await send(space, `${action}Hold`, { params: { holdId }, body, onDoubt: () => (this.#retriedInDoubt = true) });
    } catch (error) {
      if (!(error instanceof LeaseLostError || error instanceof NotFoundError) || reservations.length === 0)
        throw error;
      inDoubt ||= this.#retriedInDoubt;
      // The hold or one of its reservations has been purged. The money is charged without the hold.
      while (reservations.length > 0) {
        const { name, reserve = '0' } = requirements.budgets![reservations.length - 1]!;
        const cost = action === 'release' ? 0 : costOf({ name, reserve }, used);
        const charged = chargeOnExpiry ? parseAmount(reserve, 'reserve') : 0n;
        const charge = new Charge(space, await getByName(space, 'budgets', name), scopeId, [], this.#acquiredAt);
        await charge.settleExpired(reservations.at(-1)!, parseAmount(cost, 'cost'), charged, inDoubt);
        reservations.pop(); // so that a retry does not charge it again
      }
    }
  }
}

/** Returns what a settlement charges to one of the hold's budgets. */
function costOf({ name, reserve = '0' }: NonNullable<Requirements['budgets']>[number], used: Settlement): string {
  return used.budgets?.find((each) => each.name === name)?.amount ?? reserve;
}
