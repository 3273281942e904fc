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
import type { Wire } from '../transport/routes.js';
import type { QueueDefinition } from './queues.js';
import type { BudgetRequirement } from './requirements.js';
import { type Hold, runCall } from './wrapper.js';

/** Runs the handler on a job. If this throws, the consumer returns the job to its queue. */
export function attemptJob(queue: QueueDefinition, received: LeasedMessage, call: Call): Promise<unknown> {
  const { lease, message } = received;
  const begin = async (): Promise<Hold> => {
    received.startRenewing();
    const bills = await openBills(queue, received, call);
    return {
      lease,
      bills,
      attempt: message.attempt,
      key: message.taskKey,
      shares: true,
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

/** Opens a bill for the budget in this worker's definition of the queue, and for any other that the job requires. */
async function openBills(queue: QueueDefinition, received: LeasedMessage, call: Call): Promise<Bill[]> {
  const { space } = received;
  const { reservations = [] } = received.message;
  const [own, { id: scopeId }] = [queue.requirements.budget, await queue.run.info()];
  const required = await requiredBudgets(received);
  const others = await Promise.all(
    required
      .filter(({ name }) => name !== own?.name)
      .map(async (each) => {
        const budget = await getByName(space, 'budgets', each.name);
        const reserved = parseAmount(withExact(each, budget.scale).reserve, 'reserve');
        return { charge: new Charge(space, budget, scopeId, reservations), reserved };
      }),
  );
  const bills: Bill[] = [];
  if (own !== undefined) {
    const admitted = others.length < required.length;
    bills.push(new Bill(call, await ownCharge(received, scopeId, own, admitted), own.reserve, own.cost));
  }
  // Every bill must be paid, so none is opened before the last step that can fail.
  return [...bills, ...others.map(({ charge, reserved }) => new Bill(call, charge, reserved, undefined))];
}

/** Returns the budgets in which admission has reserved money. The job's producer may name others than the worker. */
async function requiredBudgets({ space, message }: LeasedMessage): Promise<Wire<'MoneyNeeded'>[]> {
  const { taskId = '', reservations = [] } = message;
  if (reservations.length === 0) return [];
  const task = await space.call('GET /tasks/{taskId}', { params: { taskId } });
  const { mailboxId } = task;
  const { requirements } = task.requirements
    ? task
    : await space.call('GET /mailboxes/{mailboxId}', { params: { mailboxId } });
  return requirements?.budgets ?? [];
}

/** Returns the charge to the worker's own budget. `admitted` is whether the job came with a reservation in it. */
async function ownCharge(
  { space, message, lease }: LeasedMessage,
  scopeId: string,
  own: BudgetRequirement,
  admitted: boolean,
): Promise<Charge> {
  const budget = await getByName(space, 'budgets', own.name);
  if (admitted) {
    const charge = new Charge(space, budget, scopeId, message.reservations ?? []);
    const roundedDown = BigInt(own.reserveMinor(budget.scale)) * minorUnit(budget.scale) < own.reserve;
    if (!roundedDown || (await space.featureLevel()) >= 2) return charge;
    await charge.settle(0n);
  }
  // Admission reserved too little, or nothing, so an exhausted budget would not stop the queue.
  return reserveForCall(space, budget, scopeId, own.reserve, lease.signal);
}
