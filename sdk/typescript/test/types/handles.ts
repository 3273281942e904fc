import * as sdk from 'runstate-cluster-sdk';
import { typeOf } from './assertions.js';

export const rs = new sdk.Runstate({ apiKey: process.env.API_KEY, endpoints: process.env.NODES?.split(',') });
export const run = await rs.scopes.create({ deadline: new Date(), name: undefined });
typeOf(run).is<sdk.ScopeHandle>();
typeOf(sdk.run('nightly', { deadline: '2h' })).is<sdk.Runstate>();
typeOf(sdk.context()).is<sdk.RunContext | undefined>();

// The consumer's declaration files can name the result of each method.
export const attempt = await run.claim('acme').tryAcquire();
export const taken = await run.quota('search').tryTake();
export const sent = await run.mailbox('reviews').send({ path: 'main.ts' });
export const reservation = await run.budget('llm').reserve({ amount: 0.4 });
export const settled = await reservation.settle({ amount: '0.31', usageKey: 'call-1' });
export const ticket = await run.mailbox('reviews').submit<number>('main.ts', { key: 'main.ts' });
export const settings = [
  await rs.budgets.ensure('llm', { limit: 50 }),
  await rs.pools.ensure('browser', { capacity: 5 }),
];
export const states = [await run.status(), await ticket.status(), await run.budget('llm').status(), await sdk.status()];
export const details = { ...(await rs.diagnostics.run(run.id)), ...(await rs.events.list()) };
export const leases = [await run.claim('acme').acquire(), await run.pool('browser').acquire()];

if (attempt.kind === 'acquired') typeOf(attempt.lease).is<sdk.ClaimLease>();
// @ts-expect-error: a busy claim has no lease
console.log(attempt.lease);
typeOf(run.claim('acme').run(async (lease) => lease.generation)).is<Promise<number>>();
typeOf(run.pool('browser').run((lease) => lease.grantId)).is<Promise<string>>();
typeOf(run.mailbox('reviews').receive<string>()).is<Promise<sdk.Delivery<string> | null>>();
await run.mailbox('reviews').consume((path: string, delivery) => typeOf(delivery).is<sdk.Delivery<typeof path>>());
const result = await ticket.result({ timeoutMs: undefined });
if (result.state === 'SUCCEEDED') typeOf(result.outcome).is<number>();
else typeOf(result.outcome).is<null>();

{
  await using client = new sdk.Runstate();
  await using lease = await client.scope(run.id).claim('acme').acquire();
  lease.throwIfLost();
}

await sdk.sleep('pause', '10m', { signal: undefined });
await sdk.sleep('launch', { until: new Date() });
// @ts-expect-error: a time goes in the until option
await sdk.sleep('launch', new Date());
// @ts-expect-error: a duration and a time exclude each other
await sdk.sleep('launch', '10m', { until: new Date() });
// @ts-expect-error: verbs take timeout, and handles timeoutMs
await sdk.together('start', 3, { timeoutMs: 100 });

for await (const event of sdk.events({ types: ['task.failed'] })) typeOf(event).is<sdk.RunEvent>();
for await (const event of rs.events.watch()) typeOf(event.cursor).is<string>();

// Ruling out one error class does not rule out the others, although most have the same fields.
export function describe(error: unknown): string {
  if (!sdk.isRunstateError(error)) return 'other';
  if (error instanceof sdk.OnceFailedError) typeOf(error.attempts).is<number>();
  else if (error instanceof sdk.TaskFailedError) typeOf(error.jobId).is<string | undefined>();
  else if (error instanceof sdk.BudgetExceededError) typeOf(error).is<sdk.BudgetExceededError>();
  else if (error instanceof sdk.ConflictError) typeOf(error).is<sdk.ConflictError>();
  else if (error instanceof sdk.WaitTimeoutError) typeOf(error).is<sdk.TimeoutError>();
  else if (error instanceof sdk.RateLimitError) typeOf(error.retryAfter).is<number | undefined>();
  else typeOf(error).is<sdk.RunstateError>();
  return error.code;
}
