/** What a verb gives to `wrap`: a plan for each call, which acquires a hold. */

import type { Lease } from '../../core/leases/lease.js';
import type { Instant } from '../../core/runtime/clock.js';
import type { Space } from '../../core/session/space.js';
import type { Wire } from '../../core/transport/routes.js';
import type { CallTracker } from '../../core/work/call-tracking.js';
import type { Bill } from '../../core/work/charges.js';
import type { Ending } from '../../core/work/endings.js';
import type { Run } from '../../runs/run.js';
import type { Overtime } from '../acquire.js';

/** What a verb holds during one call. Exactly one of `end` and `fail` follows. */
export interface CallHooks {
  lease?: Lease;
  bills?: readonly Bill[];
  attempt?: number;
  key?: string;
  /** Whether `end` stores the result for other callers. */
  shares?: boolean;
  /** Handles the function's result, and returns the value that the caller receives. */
  end?: ((value: unknown, ending: Ending) => Promise<unknown>) | undefined;
  /** Handles an error, which the caller receives unless this throws. The function may never have started. */
  fail?(error: unknown, ending: Ending): Promise<void>;
}

/** What a call has acquired, or a result that makes the call unnecessary. */
export type Begun = CallHooks | { stored: unknown };

/** Acquires what a call needs. `signal` ends its waits. */
export type Begin = (signal: AbortSignal | undefined) => Promise<Begun>;

/** The two ways in which a verb can begin one call. */
export interface Plan {
  begin: Begin;
  /** Whether the history of a durable job has the result, so that `begin` needs nothing from the cluster. */
  isRecorded?: boolean;
  /** Returns its part of a merged request, or `undefined` if its resource must be declared first. */
  stage(site: Site): Stage | undefined | Promise<Stage | undefined>;
}

/** Where a call begins. `space` is pinned. */
export interface Site {
  space: Space;
  scopeId: string;
  signal: AbortSignal | undefined;
}

/** One wrapper's part of a merged request. */
export interface Stage {
  request: Wire<'BeginStep'>;
  /** Ends the request if this is its first stage, as it would end the wrapper's own. */
  overtime?: Overtime | undefined;
  /** How long the wrapper may wait, if that is limited. */
  timeoutMs?: number | undefined;
  /** Takes over what was granted. If this throws, it also gives that back. */
  adopt(granted: Wire<'BegunStep'>, sentAt: Instant): CallHooks | Promise<CallHooks>;
  /** Gives back a grant that was not adopted. */
  undo?(granted: Wire<'BegunStep'>): Promise<void>;
  /** Continues with the state of a `once` key that was not acquired. */
  resume?(found: Wire<'OnceAcquired'>): Promise<Begun>;
}

export interface Verb {
  /** Ends the waits of every call. */
  signal: AbortSignal | undefined;
  /** Changes the arguments before anything else sees them. */
  adapt?(args: unknown[]): unknown[];
  /** Whether `prepare` ignores the arguments and runs no user code, so that an outer wrapper can call it early. */
  constant?: boolean;
  /** Whether `end` and `fail` can change the outcome. Outer wrappers must wait for them, so a new stack starts here. */
  decidesOutcome?: boolean;
  /** The name of a call, if a durable job's pause lets all of it finish. */
  busyCall?: string;
  /** The same for `begin` alone. A pool has none, because the paused branch may hold its slots. */
  busyBegin?: string;
  /** Validates the arguments of a call in `run`, synchronously. */
  prepare(run: Run, call: CallTracker, receiver: unknown, args: unknown[]): Plan;
}
