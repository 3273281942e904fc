/**
 * Merges the requests of wrappers that directly wrap each other, so that an uncontended call costs two operations.
 *
 * The wrappers stay nested, and each still gets its own `CallHooks`. One that has none yet asks for its resource together
 * with those of the next inner wrappers. The cluster grants them in order, up to the first that would wait or fail. That
 * wrapper then sends its own request, in the same state as in an unmerged call.
 */

import { hasCode, mayHaveApplied } from '../../codes.js';
import { now, startIoTimer } from '../../core/runtime/clock.js';
import { debug } from '../../core/runtime/log.js';
import { withController } from '../../core/runtime/signals.js';
import { createOrUndo } from '../../core/session/background-retry.js';
import type { Wire } from '../../core/transport/routes.js';
import type { Reply } from '../../core/transport/transport.js';
import type { CallTracker } from '../../core/work/call-tracking.js';
import { MergedEnding, STAGES_MAX } from '../../core/work/endings.js';
import { LeaseLostError, RunstateError, UnavailableError } from '../../errors.js';
import type { Run } from '../../runs/run.js';
import type { Begun, CallHooks, Plan, Site, Stage, Verb } from './hooks.js';

const SKIPS_MAX = 32;

/** A wrapper's place in its stack. All its calls share it. */
export class Layer {
  #skips = 0;
  #nextSkips = 1;

  constructor(
    readonly home: Run,
    readonly verb: Verb,
    readonly inner: Layer | undefined,
  ) {}

  /** Returns whether this call should begin alone, because a contended resource only wastes the merged request. */
  skipsMerging(): boolean {
    return this.#skips > 0 && this.#skips-- > 0;
  }

  recordFirstStage(granted: boolean): void {
    this.#skips = granted ? 0 : this.#nextSkips;
    this.#nextSkips = granted ? 1 : Math.min(2 * this.#nextSkips, SKIPS_MAX);
  }
}

/** One call's way through a stack. */
export class Stack {
  readonly #run: Run;
  readonly #call: CallTracker;
  readonly #ending = new MergedEnding();
  /** The hooks of the next inner wrappers, outermost first. */
  readonly #ahead: CallHooks[] = [];
  /** Whether the wrapper after those was not granted its stage. */
  #refused = false;

  constructor(run: Run, call: CallTracker) {
    this.#run = run;
    this.#call = call;
  }

  /** Like `plan.begin`. The wrappers call it outermost first. */
  async begin(layer: Layer, plan: Plan, signal: AbortSignal | undefined): Promise<Begun> {
    let begun: Begun | undefined = this.#ahead.shift();
    if (begun === undefined) {
      const { id: scopeId } = await this.#run.join(signal);
      const space = this.#run.space.pin();
      const alone = this.#refused || layer.inner === undefined || layer.skipsMerging();
      this.#refused = false;
      if (!alone) begun = await this.#beginTogether(layer, plan, { space, scopeId, signal });
      begun ??= await plan.begin(signal);
    }
    return 'stored' in begun ? begun : this.#endTogether(begun);
  }

  /** Waits for the requests that the wrappers have deferred. */
  finished(): Promise<unknown> {
    return this.#ending.finished();
  }

  #endTogether(hooks: CallHooks): CallHooks {
    return {
      ...hooks,
      end: hooks.end && ((value) => hooks.end!(value, this.#ending)),
      fail: async (error) => {
        // The hooks that are still ahead belong to wrappers which the call never reached.
        for (const each of [...this.#ahead.splice(0).reverse(), hooks]) await each.fail?.(error, this.#ending);
      },
    };
  }

  /** Returns the first wrapper's outcome, or `undefined` if it must begin alone. */
  async #beginTogether(layer: Layer, plan: Plan, site: Site): Promise<Begun | undefined> {
    const stages = await this.#stages(layer, plan, site);
    if (stages.length < 2) return undefined;
    const { space, signal } = site;
    if (stages.some(({ request }) => request.once ?? request.pool ?? request.hold)) {
      await space.connection.leases.ready(signal);
    }
    const reply = await send(stages, site);
    if (reply === undefined) {
      if (stages[0]!.resume === undefined) layer.recordFirstStage(false);
      return undefined;
    }
    const [{ steps: grants, once }, sentAt] = [reply.body, reply.sentAt];
    if (once !== undefined) return stages[0]!.resume?.(once);
    if (stages[0]!.resume === undefined) layer.recordFirstStage(grants.length > 0);

    const adopted: CallHooks[] = [];
    try {
      for (const [index, granted] of grants.entries()) adopted.push(await stages[index]!.adopt(granted, sentAt));
    } catch (error) {
      // A lease that expired before the response was read is acquired again, and so is everything inside it.
      const expired = error instanceof LeaseLostError && !signal?.aborted;
      const undoRest = (): Promise<void> => undo(stages, grants, adopted.length + 1);
      if (expired) await undoRest();
      else space.session.background.spawn(undoRest);
      if (!expired && adopted.length === 0) throw error;
    }
    this.#refused = adopted.length > 0 && adopted.length < stages.length;
    this.#ahead.push(...adopted.slice(1));
    return adopted[0];
  }

  /** Returns the stages up to the first wrapper whose request is not known before the call reaches it. */
  async #stages(layer: Layer, first: Plan, site: Site): Promise<Stage[]> {
    const stages: Stage[] = [];
    for (
      let plan: Plan | undefined = first, { inner } = layer;
      plan && stages.length < STAGES_MAX;
      inner = inner?.inner
    ) {
      const stage = await plan.stage(site);
      if (stage === undefined) break;
      stages.push(stage);
      const { constant, signal } = inner?.verb ?? {};
      // A signal of its own may keep a wrapper from acquiring anything.
      const known = constant && (signal === undefined || this.#call.cancellations.includes(signal));
      plan = known ? inner?.verb.prepare(this.#run, this.#call, undefined, []) : undefined;
    }
    return stages;
  }
}

/** Sends the stages. Returns `undefined` if the request is rejected. If its outcome is unknown, it is undone. */
function send(
  stages: readonly Stage[],
  { space, scopeId, signal }: Site,
): Promise<Reply<Wire<'CallBegun'>> | undefined> {
  const body = { scopeId, ...space.identity, steps: stages.map(({ request }) => request) };
  const reversible = !body.steps.some(({ quota }) => quota); // consumed units cannot be returned
  const undoAll = (begun: Wire<'CallBegun'>): Promise<void> => undo(stages, begun.steps, 0);
  const parts = { body, busyUntil: now() + Math.min(...stages.map(({ timeoutMs = Infinity }) => timeoutMs)) };
  const request = async (signal: AbortSignal | undefined): Promise<Reply<Wire<'CallBegun'>> | undefined> => {
    try {
      return await createOrUndo(space, 'POST /calls/begin', parts, undoAll, signal, reversible);
    } catch (error) {
      signal?.throwIfAborted();
      const rejected = error instanceof RunstateError && !(error instanceof UnavailableError);
      if (!rejected || mayHaveApplied(error, signal)) throw error;
      if (hasCode(error, 'SERVICE_RATE_LIMITED')) throw error; // the separate stages would only wait again
      debug('failed to begin a call in one request, so each wrapper sends its own: %s', error.message);
      return undefined;
    }
  };
  const { overtime } = stages[0]!;
  if (overtime === undefined) return request(signal);
  return withController([signal], (controller) =>
    request(controller.signal).finally(startIoTimer(overtime.ms, () => controller.abort(overtime.error()))),
  );
}

/** Gives back the grants from the index `start` on, innermost first. */
async function undo(stages: readonly Stage[], grants: readonly Wire<'BegunStep'>[], start: number): Promise<void> {
  for (let index = grants.length - 1; index >= start; index--) await stages[index]!.undo?.(grants[index]!);
}
