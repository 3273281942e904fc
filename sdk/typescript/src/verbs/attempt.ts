/**
 * One attempt at a job: renews its lease while the handler runs, then charges its budgets and records the result.
 *
 * A job whose result cannot be stored fails permanently. The budget is charged whether or not the result is recorded.
 */

import { ConfigError, ValidationError } from '../errors.js';
import { minorUnit, parseAmount } from '../money.js';
import { Bill } from '../operations/bills.js';
import { Charge, reserveForCall, withExact } from '../operations/budgets.js';
import type { Call } from '../operations/call.js';
import type { LeasedMessage } from '../operations/deliveries.js';
import { getByName } from '../operations/lookup.js';
import { copyPayload } from '../operations/payloads.js';
import { describeError } from '../runtime/log.js';
import type { QueueDefinition } from './queues.js';
import type { BudgetRequirement } from './requirements.js';
import { type Hold, runCall } from './wrapper.js';

/** Runs the handler on a job. If this throws, the consumer returns the job to its queue. */
export function attemptJob(queue: QueueDefinition, received: LeasedMessage, call: Call): Promise<unknown> {
  const { lease, message } = received;
  const begin = async (): Promise<Hold> => {
    received.startRenewing();
    const [own, { id: scopeId }] = [queue.requirements.budget, await queue.run.info()];
    const bills = await billOthers(received, call, scopeId, own);
    if (own !== undefined) bills.push(await billOwn(received, call, scopeId, own));
    return {
      lease,
      bills,
      attempt: message.attempt,
      key: message.taskKey,
      async end(value) {
        // Concurrent, so that a shutdown during the charge cannot requeue a job that has a result.
        const charging = Promise.all(bills.map((bill) => bill.payResultQuietly(value)));
        await record(received, value).finally(() => charging);
      },
      async fail(error) {
        await Promise.all(bills.map((bill) => bill.payError(error)));
      },
    };
  };
  return runCall(queue.run, call, begin, () => call.invoke(queue.handler!, undefined, [message.payload]));
}

async function record(received: LeasedMessage, value: unknown): Promise<void> {
  try {
    await received.complete({ payload: copyPayload(value, 'result') });
  } catch (error) {
    const unstorable = error instanceof ConfigError || error instanceof ValidationError;
    if (unstorable) await received.nack({ retry: false, error: describeError(error) });
    throw error;
  }
}

/** Opens the bill for the budget in this worker's definition of the queue. */
async function billOwn(received: LeasedMessage, call: Call, scopeId: string, own: BudgetRequirement): Promise<Bill> {
  const {
    space,
    message: { reservations = [] },
  } = received;
  const budget = await getByName(space, 'budgets', own.name);
  let charge = new Charge(space, budget, scopeId, reservations);
  const roundedDown = BigInt(own.reserveMinor(budget.scale)) * minorUnit(budget.scale) < own.reserve;
  if (reservations.length === 0 || (roundedDown && (await space.featureLevel()) < 2)) {
    // Admission reserved too little, or nothing, so an exhausted budget would not stop the queue.
    await charge.settle(0n);
    charge = await reserveForCall(space, budget, scopeId, own.reserve, received.lease.signal);
  }
  return new Bill(call, charge, own.reserve, own.cost);
}

/** Opens the bills for the budgets that the job's producer or queue requires, but this definition does not name. */
async function billOthers(
  received: LeasedMessage,
  call: Call,
  scopeId: string,
  own: BudgetRequirement | undefined,
): Promise<Bill[]> {
  const {
    space,
    message: { taskId = '', reservations = [] },
  } = received;
  if (reservations.length <= (own === undefined ? 0 : 1)) return [];
  const task = await space.call('GET /tasks/{taskId}', { params: { taskId } });
  const { mailboxId } = task;
  const { requirements } = task.requirements
    ? task
    : await space.call('GET /mailboxes/{mailboxId}', { params: { mailboxId } });
  const others = (requirements?.budgets ?? []).filter(({ name }) => name !== own?.name);
  return Promise.all(
    others.map(async (required) => {
      const budget = await getByName(space, 'budgets', required.name);
      const reserved = parseAmount(withExact(required, budget.scale).reserve, 'reserve');
      return new Bill(call, new Charge(space, budget, scopeId, reservations), reserved, undefined);
    }),
  );
}
