/**
 * Completes deliveries. Those that are ready in the same turn of the event loop share one operation.
 *
 * A completion that the shared operation does not record is sent by itself. It then gets the error that it would have
 * got alone, and a bad result fails only its own job. That is safe because completing is idempotent.
 */

import { UnavailableError } from '../../errors.js';
import { isDetached } from '../runtime/detached.js';
import { debug } from '../runtime/log.js';
import { nextTurn } from '../runtime/turns.js';
import { sendInBulk } from '../session/batch.js';
import type { Connection } from '../session/session.js';
import type { Space } from '../session/space.js';
import type { BodyOf } from '../transport/routes.js';

const REQUEST_BYTES = 128_000; // a node that is short of memory may reject a larger request

type Completion = BodyOf<'POST /messages/complete-many'>['messages'][number];

/** `state` is that of the task. A plain message has none. */
export interface Completed {
  state?: string | undefined;
}

interface Member {
  completion: Completion;
  /** `undefined` means that the completion must be sent by itself. */
  resolve(completed: Completed | undefined): void;
  reject(error: unknown): void;
}

const open = new WeakMap<Connection, Map<string, Member[]>>();

/** Records the success of a delivery. `space` must be pinned. */
export async function complete(space: Space, completion: Completion): Promise<Completed> {
  const shared = await new Promise<Completed | undefined>((resolve, reject) => {
    openGroup(space).push({ completion, resolve, reject });
  });
  const { messageId, ...body } = completion;
  return shared ?? space.call('POST /messages/{messageId}/complete', { params: { messageId }, body });
}

function openGroup(space: Space): Member[] {
  const groups = open.getOrInsertComputed(space.connection, () => new Map());
  // A request is detached if its first member is, so the others must be too.
  const name = `${space.id} ${isDetached()}`;
  return groups.getOrInsertComputed(name, () => {
    const members: Member[] = [];
    void nextTurn().then(() => {
      groups.delete(name);
      return sendGroup(space, members);
    });
    return members;
  });
}

async function sendGroup(space: Space, members: readonly Member[]): Promise<void> {
  let settled = 0;
  try {
    if (members.length > 1) {
      const completions = members.map(({ completion }) => completion);
      await sendInBulk(
        completions,
        async (messages) => {
          const request = { body: { messages }, busyUntil: 0 }; // the single completions wait
          const { messages: outcomes } = await space.call('POST /messages/complete-many', request);
          for (const outcome of outcomes) members[settled++]!.resolve(outcome.errorCode ? undefined : outcome);
          return outcomes;
        },
        REQUEST_BYTES,
      );
    }
  } catch (error) {
    if (error instanceof UnavailableError) return members.slice(settled).forEach((member) => member.reject(error));
    debug('failed to complete deliveries together, so each is sent by itself: %s', error);
  }
  members.slice(settled).forEach((member) => member.resolve(undefined));
}
