import runstate, {
  agent,
  ask,
  type Job,
  limit,
  once,
  part,
  type Piece,
  type Question,
  type Queue,
  queue,
  receive,
  serve,
  step,
  TaskFailedError,
} from 'runstate-cluster-sdk';
import { typeOf } from './assertions.js';

export interface Verdict {
  passed: boolean;
  usd: number;
}
declare function check(path: string): Promise<Verdict>;
const { signal } = new AbortController();

export const review = queue('reviews', check, {
  key: (path) => (typeOf(path).is<string>(), path),
  budget: { name: 'llm', reserve: 0.4, cost: (verdict) => (typeOf(verdict).is<Verdict>(), verdict.usd) },
  slots: { name: 'browser', units: 2 },
  attempts: undefined,
});
typeOf(review).is<Queue<string, Verdict>>();
typeOf(runstate.queue('reviews', once(limit('search', check), { name: 'check' }))).is<Queue<string, Verdict>>();
typeOf(queue('sizes', ({ text }: { text: string }) => text.length)).is<Queue<{ text: string }, number>>();

// A queue without a handler takes its types from the caller.
export const remote = queue<{ id: bigint }, string[]>('python', { key: ({ id }) => String(id) });
typeOf(remote).is<Queue<{ id: bigint }, string[]>>();
typeOf(queue('python')).is<Queue<unknown, unknown>>();
typeOf(queue('python', { attempts: 2 })).is<Queue<unknown, unknown>>();

// A stored `undefined` is `null`.
typeOf(queue('find', async (id: number) => (id > 0 ? 'found' : undefined))).is<Queue<number, 'found' | null>>();
typeOf(queue('mail', async (to: string) => console.log(to))).is<Queue<string, void>>();

export const job = await review.send('main.ts', { signal });
typeOf(job).is<Job<Verdict>>();
typeOf(job.result({ timeout: '10m' })).is<Promise<Verdict>>();
typeOf(review('main.ts', { timeout: 30, signal })).is<Promise<Verdict>>();
typeOf(['main.ts'].map(review)).is<Promise<Verdict>[]>();
typeOf(limit('submissions', review)('main.ts')).is<Promise<Verdict>>();

export const verdicts = await review.gather(new Set(['main.ts']), {
  need: 'all',
  accept: (verdict, path) => (typeOf(path).is<string>(), verdict.passed),
});
typeOf(verdicts).is<Verdict[]>();

const outcomes = await review.gather(['main.ts'], { returnExceptions: true });
typeOf(outcomes).is<(Verdict | TaskFailedError<string, Verdict>)[]>();
for (const outcome of outcomes) {
  if (outcome instanceof TaskFailedError) typeOf(outcome.input).is<string | undefined>();
  else typeOf(outcome).is<Verdict>();
}
typeOf((await review.failed())[0]!.job!.retry()).is<Promise<Job<Verdict>>>();
typeOf(await review.retryFailed({ tag: 'customer=acme' })).is<number>();
queue('reviews', check, {
  backoff: { initial: '5s', factor: 3 },
  timeout: '1m',
  nonRetryable: [TypeError, TaskFailedError],
});
queue('reviews', check, {
  backoff: 0,
  nonRetryable: (error) => (typeOf(error).is<unknown>(), true),
  label: (path) => path,
});

queue('reviews', check, { partition: (path) => (typeOf(path).is<string>(), path.length), perPartition: 1 });
typeOf(review.job(job.id)).is<Job<Verdict>>();
typeOf(review.job(job.id, { within: runstate.child('customer', { key: 'acme' }) })).is<Job<Verdict>>();
typeOf([job.id].map(review.job)).is<Job<Verdict>[]>();
// @ts-expect-error A failed look-up of the customer's run must not turn the check off.
review.job(job.id, { within: undefined });
typeOf((await job.cancel('not needed')).delayedUntil).is<Date | null>();
await runstate.emit('progress', await job.result());
// @ts-expect-error: the input is a path
await review.schedule('nightly', { every: '1d', input: 7 });

await serve();
await serve({ queues: [review, remote], signal, shutdownTimeout: undefined });

// @ts-expect-error: the input is a path
review(7);
// @ts-expect-error: the input is required
review.send();
// @ts-expect-error: the inputs are paths
review.gather([7]);
// @ts-expect-error: need is a number or 'all'
review.gather(['main.ts'], { need: 'most' });
// @ts-expect-error: a handler gets one input
queue('pairs', (path: string, line: number) => `${path}:${line}`);
// @ts-expect-error: the key function gets a path
queue('reviews', check, { key: (id: number) => String(id) });
// @ts-expect-error: serve takes queues, not their names
serve({ queues: ['reviews'] });
// @ts-expect-error: nor their handlers
serve({ queues: [check] });

// An agent has the types of a queue.
export const reviewer = agent('reviewers', check, {
  key: (path) => (typeOf(path).is<string>(), path),
  budget: { name: 'llm', reserve: 0.4, cost: (verdict) => (typeOf(verdict).is<Verdict>(), verdict.usd) },
  pauseAfter: null,
});
typeOf(reviewer).is<Queue<string, Verdict>>();
typeOf(runstate.agent('find', async (id: number) => (id > 0 ? 'found' : undefined))).is<
  Queue<number, 'found' | null>
>();
typeOf(agent<{ id: bigint }, string[]>('python', { key: ({ id }) => String(id) })).is<
  Queue<{ id: bigint }, string[]>
>();
typeOf(agent('python')).is<Queue<unknown, unknown>>();
// @ts-expect-error: an agent is always durable
agent('reviewers', check, { durable: true });
// @ts-expect-error: only an agent pauses by default
queue('reviews', check, { durable: true, pauseAfter: null });

// Unlike a job's result, that of a step keeps `undefined`.
const find = step(async (id: number) => (id > 0 ? 'found' : undefined), { name: 'find', key: (id) => id.toFixed() });
typeOf(find).is<(this: unknown, id: number) => Promise<'found' | undefined>>();
typeOf(receive<Verdict>('approval', { timeout: '3d' })).is<Promise<Verdict | null>>();

const mail = step((question: Question) => question.id, { name: 'mail' });
typeOf(ask<Verdict>({ text: 'Merge?' }, { timeout: '3d', notify: mail })).is<Promise<Verdict | null>>();
typeOf(reviewer.questions<{ text: string }>({ limit: 50 })).is<Promise<Question<{ text: string }>[]>>();
runstate.testing.job({ answers: (question: { text: string }) => question.text === 'Merge?' }, () => ask('Merge?'));

// A part returns what its function does, and a missing header is a valid cursor.
const streamed = agent('chat', check, { stream: true }).job('tsk_1');
typeOf(streamed.stream({ after: new Headers().get('last-event-id') })).is<AsyncGenerator<Piece, void>>();
typeOf(part('status', (write) => (write('Searching'), Date.now()))).is<number>();
typeOf(runstate.part('status', async (write) => (write('Searching'), check('a.ts')))).is<Promise<Verdict>>();
// @ts-expect-error: a part takes only text
part('status', (write) => write({ done: 1 }));
