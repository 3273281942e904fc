// The routes of the page. They run in Next.js, as worker.ts describes, or in any other server that Hono supports.

import { Hono } from 'hono';
import { ConflictError, NotFoundError, sse, SSE_HEADERS } from 'runstate-cluster-sdk';
import { answer } from './assistant.ts';
import { cost, customerRun, post, stop, toolsIn } from './chats.ts';
import * as db from './db.ts';

export const app = new Hono<{ Variables: { customer: string; chat: string } }>().basePath('/api/chat/:id');

// A web server waits for its connections before it exits, so a stream ends with its connection.
// Pages resume from the next server.
const closing = new AbortController();
process.once('SIGTERM', () => closing.abort());

app.use(async (c, next) => {
  // This stands for your login. Anyone can set the header, and the variable logs everyone in for a local trial.
  const customer = c.req.header('x-customer') ?? process.env.CUSTOMER;
  if (!customer) return c.body(null, 401);
  c.set('customer', customer);
  c.set('chat', JSON.stringify([customer, c.req.param('id')])); // so customers reach only their own chats
  await next();
});

// The parts of a message for `useChat`.
const textPart = (text: string) => ({ type: 'text', text });
const finishedCall = (name: string, at: number) => ({
  type: `tool-${name}`,
  toolCallId: String(at),
  state: 'output-available',
});
const end = (state: string) => ({ type: 'data-end', data: { state } });

app.get('/messages', async (c) => {
  const rows = await db.rows(c.var.chat);
  const [, , lastJob, lastReply] = rows.at(-1) ?? [];
  const messages = [];
  for (const [id, text, job, reply, state, note, tools] of rows) {
    messages.push({ id, role: 'user', parts: [textPart(text)] });
    if (job !== null && job === lastJob && lastReply === null) continue; // the stream has an unfinished turn
    const response = { id: `${id}-reply`, role: 'assistant' };
    const calls = (JSON.parse(tools) as string[]).map(finishedCall);
    if (reply !== null) messages.push({ ...response, parts: [...calls, textPart(reply), end('succeeded')] });
    else if (job === null) messages.push({ ...response, parts: [end('not sent')] });
    else if (state !== null) messages.push({ ...response, parts: [...toolsIn(note), end(state)] });
  }
  return c.json(messages);
});

app.post('/messages', async (c) => {
  const { id, text } = await c.req.json<{ id: string; text: string }>();
  if (!text.trim()) return c.body(null, 400);
  return c.json(await post(c.var.customer, c.var.chat, id, text));
});

app.get('/stream', async (c) => {
  const [, , jobId] = (await db.rows(c.var.chat)).at(-1) ?? [];
  if (!jobId) return c.body(null, 204);
  const job = answer.job(jobId, { within: customerRun(c.var.customer) });
  const body = sse(job, { format: 'ai-sdk', status: true, signal: closing.signal });
  return new Response(body, { headers: { ...SSE_HEADERS, connection: 'close' } });
});

app.get('/state', async (c) => {
  const jobId = await db.lastJob(c.var.chat);
  const job = jobId && answer.job(jobId, { within: customerRun(c.var.customer) });
  return c.json(job ? (await job.status()).state : null);
});

app.post('/stop', async (c) => {
  await stop(c.var.customer, c.var.chat);
  return c.body(null, 204);
});

app.post('/answers', async (c) => {
  const { id, approve } = await c.req.json<{ id: string; approve: boolean }>();
  const jobId = await db.lastJob(c.var.chat);
  const job = jobId && answer.job(jobId, { within: customerRun(c.var.customer) });
  const question = job && (await job.questions()).find((each) => each.id === id);
  if (!question) return c.body(null, 410);
  await question.answer(approve === true, { by: c.var.customer });
  return c.body(null, 204);
});

app.get('/cost', async (c) => c.json(await cost(c.var.customer, c.var.chat)));

app.onError((error, c) => {
  console.error(error);
  if (error instanceof NotFoundError) return c.body(null, 404);
  return c.body(null, error instanceof ConflictError ? 409 : 500);
});
