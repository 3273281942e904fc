// References into the payload store of the Python SDK. Handles send them unchanged, as Python's verbs would.

import assert from 'node:assert/strict';
import { it } from 'node:test';
import { HANG_MS } from '../support/server.js';
import { start } from './helpers.js';

const REFERENCE = { '$runstate.payload': { sha256: 'ab'.repeat(32), bytes: 100_000 } };
const UNREADABLE = /in a payload store, which only the Python SDK reads/;

it('data that looks like a reference is escaped, and comes back unchanged', async (t) => {
  const { rs, server, serve } = await start(t);
  const values = [REFERENCE, { '$runstate.payload': { inline: 1 } }, { ...REFERENCE, more: 1 }];
  const [echo, shared] = [rs.queue('echo', (input) => input), rs.once((input) => input, { name: 'echo' })];
  serve();
  for (const value of values) {
    for (const call of [echo, shared, shared]) assert.deepEqual(await call(value), value);
  }
  assert.deepEqual(await echo.gather(values), values);
  const { id } = await echo.send(REFERENCE);
  assert.deepEqual((await server.http('GET', `/tasks/${id}`)).outcome, { '$runstate.payload': { inline: REFERENCE } });
});

it('a job whose input is a reference is retried, because a Python worker could read it', async (t) => {
  const { rs, serve } = await start(t);
  await rs.mailboxes.ensure('pages');
  const ticket = await rs
    .scope(await rs.runId())
    .mailbox('pages')
    .submit(REFERENCE, { key: 'large' });
  const pages = rs.queue('pages', assert.fail, { backoff: 0 });
  serve();
  assert.match((await ticket.result()).reason, UNREADABLE);
  const [{ attempts, input }] = await pages.failed();
  assert.deepEqual([attempts, input], [5, undefined]);
});

it('a result that is a reference is an error', async (t) => {
  const { rs, server } = await start(t);
  const [scopeId, pages] = [await rs.runId(), rs.queue('pages')];
  await rs.mailboxes.ensure('pages');
  for (const call of [() => pages('a'), () => pages.gather(['a'])]) {
    const failing = assert.rejects(call, UNREADABLE);
    const delivery = await rs.scope(scopeId).mailbox('pages').receive({ waitMs: HANG_MS, includeDescendants: true });
    await Promise.all([delivery.complete({ payload: REFERENCE }), failing]);
  }
  const target = { scopeId, key: 'page:a' };
  const { token } = await server.http('POST', '/once/acquire', { ...target, holder: 'python', holderSession: 's' });
  await server.http('POST', '/once/complete', { ...target, token, result: REFERENCE });
  await assert.rejects(rs.once(assert.fail, { name: 'page', key: () => 'a' })(), UNREADABLE);
});
