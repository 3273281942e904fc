/** A run (`scope` in the HTTP API) is one execution of a swarm. Runs form a tree, and ending one ends its descendants. */

import { checkOptions, type Duration, durationMs, type Moment, show, timestamp } from '../config/arguments.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { ConfigError } from '../errors.js';
import { BarriersAPI } from '../runs/barriers.js';
import { purgeEnded, type PurgeOptions, purgeRun } from '../runs/purges.js';
import { childFields, type ChildIdentity, joinRun } from '../runs/run-origins.js';
import { TimersAPI } from '../runs/timers.js';
import { BudgetRef } from './budgets.js';
import { ClaimRef } from './claims.js';
import { GroupsAPI } from './groups.js';
import { MailboxRef } from './mailboxes.js';
import { PoolRef } from './pools.js';
import { AllowanceRef } from './quotas.js';
import { TaskTicket } from './tasks.js';

export type ScopeStatus = Wire<'ScopeView'>;
export type PurgeResult = Wire<'PurgeView'>;

export interface ScopeOptions extends ChildIdentity {
  /** A label for display. `join` does not find the run by this name. */
  name?: string | undefined;
  /** When the run expires. */
  deadline?: Moment | undefined;
  /** The maximum number of active direct children. */
  childLimit?: number | undefined;
}

/** Creates, joins and purges runs. Available as `rs.scopes`. */
export class ScopesAPI {
  readonly #space: Space;

  /** @internal */
  constructor(space: Space) {
    this.#space = space;
  }

  /** Creates a run, or returns the child that has `key`. With `parentId`, which `key` needs, it ends when that run ends. */
  async create(options: ScopeOptions & { parentId?: string } = {}): Promise<ScopeHandle> {
    checkOptions(options, ['name', 'deadline', 'childLimit', 'key', 'tags', 'parentId'], 'scopes.create');
    const body = { ...options, ...childFields(options), deadline: timestamp(options.deadline, 'deadline') };
    return new ScopeHandle(this.#space, (await this.#space.call('POST /scopes', { body })).id);
  }

  /** Returns the active run with this name, creating it if there is none. `deadline` applies only to a new run. */
  async join(name: string, options: Pick<ScopeOptions, 'deadline'> = {}): Promise<ScopeHandle> {
    const deadline = timestamp(checkOptions(options, ['deadline'], 'scopes.join').deadline, 'deadline');
    return new ScopeHandle(this.#space, (await joinRun(this.#space, name, deadline)).id);
  }

  /** Permanently deletes the runs that ended at least `olderThan` ago, by default all, with their results. */
  async purge(options: { olderThan?: Duration | undefined } = {}): Promise<PurgeResult> {
    const { olderThan = 0 } = checkOptions(options, ['olderThan'], 'scopes.purge');
    return purgeEnded(this.#space, Math.ceil(durationMs(olderThan, 'olderThan') / 1000));
  }
}

/** One run. The methods that return a handle send no request. */
export class ScopeHandle {
  readonly id: string;
  readonly timers: TimersAPI;
  readonly barriers: BarriersAPI;
  readonly groups: GroupsAPI;
  readonly #space: Space;

  /** @internal */
  constructor(space: Space, id: string) {
    if (typeof id !== 'string' || id === '') throw new ConfigError(`scope: expected the ID of a run, not ${show(id)}`);
    this.#space = space;
    this.id = id;
    this.timers = new TimersAPI(space, id);
    this.barriers = new BarriersAPI(space, id);
    this.groups = new GroupsAPI(space, id);
  }

  /** Returns the run's status. `effective` also reflects an ancestor that has ended. */
  status(): Promise<ScopeStatus> {
    return this.#space.call('GET /scopes/{scopeId}', { params: { scopeId: this.id } });
  }

  /** Creates a child run, or returns the one that has `key`. It ends when this run ends. */
  async child(options: ScopeOptions = {}): Promise<ScopeHandle> {
    checkOptions(options, ['name', 'deadline', 'childLimit', 'key', 'tags'], 'child');
    return new ScopesAPI(this.#space).create({ ...options, parentId: this.id });
  }

  /** Ends the run as `CANCELLED`. No new work starts in it or its descendants, but workers can still record results. */
  cancel(): Promise<ScopeStatus> {
    return this.#space.call('POST /scopes/{scopeId}/cancel', { params: { scopeId: this.id } });
  }

  /** Ends the run like `cancel`, but as `COMPLETED`. */
  complete(): Promise<ScopeStatus> {
    return this.#space.call('POST /scopes/{scopeId}/complete', { params: { scopeId: this.id } });
  }

  /** Permanently deletes the ended run and its results. Throws `ConflictError` if it is active or holds a lease. */
  purge(options: PurgeOptions = {}): Promise<void> {
    return purgeRun(this.#space, this.id, options);
  }

  claim(key: string): ClaimRef {
    return new ClaimRef(this.#space, this.id, key);
  }

  mailbox(name: string): MailboxRef {
    return new MailboxRef(this.#space, this.id, { name });
  }

  mailboxById(id: string): MailboxRef {
    return new MailboxRef(this.#space, this.id, { id });
  }

  /** Returns the ticket of the task with this ID, which may belong to any run in the space. */
  task<R = unknown>(id: string): TaskTicket<R> {
    return new TaskTicket(this.#space, id);
  }

  pool(name: string): PoolRef {
    return new PoolRef(this.#space, this.id, { name });
  }

  poolById(id: string): PoolRef {
    return new PoolRef(this.#space, this.id, { id });
  }

  quota(name: string): AllowanceRef {
    return new AllowanceRef(this.#space, this.id, { name });
  }

  quotaById(id: string): AllowanceRef {
    return new AllowanceRef(this.#space, this.id, { id });
  }

  budget(name: string): BudgetRef {
    return new BudgetRef(this.#space, this.id, name);
  }
}
