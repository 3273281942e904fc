/**
 * Sends the requests with which stacked wrappers end a call, as stages of one operation.
 *
 * An inner wrapper starts its settlement or release, and lets the outer ones continue. The first requests of all that
 * start before the microtask queue drains become the stages, so a slow `cost` function delays no inner release.
 *
 * A stage that is not applied is sent by itself, after the wrappers inside it have finished, so its error is handled as
 * in an unmerged call. All these requests are idempotent.
 */

import { UnavailableError } from '../../errors.js';
import { isDetached } from '../runtime/call-state.js';
import { drained } from '../runtime/clock.js';
import { debug } from '../runtime/log.js';
import type { Space } from '../session/space.js';
import { operation, type RequestParts, type ResponseOf, type Route, type Wire } from '../transport/routes.js';
import type { SendOptions } from '../transport/transport.js';

/** The server's limit on the stages that begin or end a call. */
export const STAGES_MAX = 16;

const ROUTES = {
  completeOnce: 'POST /once/complete',
  failOnce: 'POST /once/fail',
  releaseOnce: 'POST /once/release',
  releaseGrant: 'POST /grants/{grantId}/release',
  settleReservation: 'POST /budgets/{budgetId}/settle',
  voidReservation: 'POST /budgets/{budgetId}/void',
  settleHold: 'POST /holds/{holdId}/settle',
  releaseHold: 'POST /holds/{holdId}/release',
} as const satisfies { [K in keyof Wire<'EndStep'>]?: Route };

type Kind = keyof typeof ROUTES;
type Routes = typeof ROUTES;

/** Sends a request that gives a resource back, and returns the body of its response. `space` must be pinned. */
export type SendEnd = <K extends Kind>(
  space: Space,
  kind: K,
  request: RequestParts<Routes[K]> & Pick<SendOptions, 'idempotencyKey' | 'onDoubt'>,
) => Promise<ResponseOf<Routes[K]>>;

/** How the wrappers of one call send their last requests. */
export interface Ending {
  /** Returns the sender for one wrapper. Wrappers ask for theirs innermost first. */
  sender(): SendEnd;
  /** Runs a task that never throws. The call ends after the task, but the outer wrappers may continue before. */
  defer(task: (send: SendEnd) => Promise<void>): Promise<void>;
}

export const sendAlone: SendEnd = async (space, kind, request) =>
  (await space.send<never>(operation(ROUTES[kind], request), request)).body;

/** The ending of a wrapper that is not in a stack. */
export const ALONE: Ending = { sender: () => sendAlone, defer: (task) => task(sendAlone) };

interface Member {
  space: Space;
  stage: Wire<'EndStep'>;
  /** The number of tasks that inner wrappers have deferred. */
  position: number;
  onDoubt: SendOptions['onDoubt'];
  /** `undefined` means that the request must be sent by itself. */
  resolve(ended: Wire<'EndedStep'> | undefined): void;
  reject(error: unknown): void;
}

/** The ending of a stack. */
export class MergedEnding implements Ending {
  readonly #tasks: Promise<void>[] = [];
  readonly #members: Member[] = [];

  sender(): SendEnd {
    const position = this.#tasks.length;
    let used = false;
    return async (space, kind, request) => {
      if (used || isDetached()) return sendAlone(space, kind, request);
      used = true;
      const { params, body, onDoubt } = request as { params?: object; body?: object } & SendOptions;
      const ended = await new Promise<Wire<'EndedStep'> | undefined>((resolve, reject) => {
        const member = { space, stage: { [kind]: { ...params, ...body } }, position, onDoubt, resolve, reject };
        if (this.#members.push(member) === 1) void drained().then(() => this.#flush());
      });
      if (ended?.[kind] !== undefined) return ended[kind];
      await this.finished(position);
      return sendAlone(space, kind, request);
    };
  }

  defer(task: (send: SendEnd) => Promise<void>): Promise<void> {
    this.#tasks.push(task(this.sender()));
    return Promise.resolve();
  }

  /** Waits for the deferred tasks, or for the first `count` of them. */
  finished(count?: number): Promise<unknown> {
    return Promise.all(this.#tasks.slice(0, count));
  }

  async #flush(): Promise<void> {
    const members = this.#members.splice(0).sort((a, b) => a.position - b.position);
    const { space, position } = members[0]!;
    // `configure` may have changed the cluster or the space between two wrappers.
    const sameSpace = members.every((each) => each.space.connection === space.connection);
    let ended: Wire<'EndedStep'>[] = [];
    try {
      if (members.length > 1 && members.length <= STAGES_MAX && sameSpace) {
        await this.finished(position);
        const body = { steps: members.map(({ stage }) => stage) };
        const onDoubt = (): void => members.forEach((member) => member.onDoubt?.());
        ended = (await space.call('POST /calls/end', { body, busyUntil: 0, onDoubt })).steps; // the single stages wait
      }
    } catch (error) {
      if (error instanceof UnavailableError) return members.forEach((member) => member.reject(error));
      debug('failed to end a call in one request, so each wrapper sends its own: %s', error);
    }
    members.forEach((member, index) => member.resolve(ended[index]));
  }
}
