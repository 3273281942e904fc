// The functions for your web routes. Call them after you have checked that the chat belongs to the customer.

import runstate, { ConflictError, type Job, NotFoundError, type Piece } from 'runstate-cluster-sdk';
import { answer } from './assistant.ts';
import * as db from './db.ts';

const NOTE = 'I was interrupted. These were my tool calls, and one without a result may have run:';

export const customerRun = (customer: string) => runstate.child('customer', { key: customer, tags: { customer } });

const ignore = (type: new (...args: never[]) => Error) => (error: unknown) =>
  error instanceof type ? false : Promise.reject(error);

/** Gives a message to the previous turn. If that has been stopped or has failed, saves what it has done. */
async function offer(job: Job, message: { number: number }): Promise<boolean> {
  const storedId = job.id; // the handle takes a new ID when it finds that the job has been retried
  if (await job.offer('follow-up', message, { key: String(message.number) })) {
    // The message must not wait for an answer.
    for (const question of await job.questions()) await question.answer(false).catch(ignore(ConflictError));
    return true;
  }
  const { state } = await job.status();
  if (state === 'cancelled' || state === 'failed') {
    const parts = new Map<string, Piece>();
    for await (const piece of job.stream({ tools: true, wait: false })) parts.set(piece.part, piece);
    const tools = [...parts.values()].filter(({ kind, data }) => kind.startsWith('tool') && data);
    const note = `${NOTE} ${JSON.stringify(tools.map(({ name, data }) => [name, data]))}`;
    await db.setEnding(storedId, state, tools.length > 0 ? note : null);
  }
  return false;
}

/** Returns the tool calls that `offer` has saved in a note, as parts of a message for `useChat`. */
export function toolsIn(note: string | null): object[] {
  const tools: [name: string, { id: string; result?: string }][] = note ? JSON.parse(note.slice(NOTE.length)) : [];
  const parts = new Map<string, object>();
  for (const [name, { id, result }] of tools) {
    const state = result === undefined ? 'input-available' : 'output-available';
    parts.set(id, { type: `tool-${name}`, toolCallId: id, state, output: result });
  }
  return [...parts.values()];
}

/** Returns the ID of the job that answers a message. */
export async function post(customer: string, chat: string, id: string, text: string): Promise<string> {
  const [number, known] = await db.add(chat, id, text);
  if (known) return known;
  const message = { chat, number, text };
  const last = await db.lastJob(chat); // it may have been deleted
  const jobId = await runstate.use(customerRun(customer).child('chat', { key: chat }), async () => {
    if (last && (await offer(answer.job(last), message).catch(ignore(NotFoundError)))) return last;
    return (await answer.send(message, { key: id })).id;
  });
  await db.setJob(number, jobId);
  return jobId;
}

export async function stop(customer: string, chat: string): Promise<void> {
  const jobId = await db.lastJob(chat);
  if (jobId) await answer.job(jobId, { within: customerRun(customer) }).cancel();
}

export async function cost(customer: string, chat: string): Promise<string> {
  return customerRun(customer).child('chat', { key: chat }).spent('openai');
}

export async function erase(customer: string): Promise<void> {
  const run = customerRun(customer);
  await run.stop();
  await run.purge({ erase: true });
}
