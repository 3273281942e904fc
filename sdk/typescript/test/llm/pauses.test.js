// Which calls a provider's 429 holds back.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Meter, refusalOf } from 'runstate-cluster-sdk';
import { demandOf } from '../../dist/llm/adapters/exchanges.js';
import { keysFor } from '../../dist/llm/accounts/pauses.js';
import { cases } from '../support/fixtures.js';
import { startClient } from '../support/verbs.js';

const FIRST = {
  server: 'a.test',
  prefix: '',
  query: '',
  model: 'large',
  headers: { authorization: 'Bearer sk-first' },
};
const QUOTAS = { rpm: 100, tpm: 90_000, inputTpm: 90_000, outputTpm: 90_000 };
const OPTIONS = { ...QUOTAS, models: { limited: { rpm: 50 }, full: QUOTAS } };

/** Makes a call with a new meter, and returns whether a pause has held it back. */
async function waits(options, { server, prefix, query, model, headers }, retryAfter) {
  const head = retryAfter ? { status: 429, headers: { 'retry-after': retryAfter } } : { status: 500 };
  const meter = new Meter('llm', { ...options, timeout: 0, fetch: async () => new Response('', head) });
  const init = { method: 'POST', headers, body: JSON.stringify({ model }) };
  const response = await meter.fetch(`http://${server}${prefix}/v1/chat/completions${query}`, init);
  return /is in a cooldown/.test(refusalOf(response)?.message);
}

describe('a 429', { concurrency: true }, () => {
  for (const { name, seconds, first, second, waits: expected } of cases('llm_charges', 'pauses')) {
    it(`pauses only the calls that share its limit: ${name}`, async (t) => {
      const options = { ...OPTIONS, runstate: (await startClient(t)).rs };
      await waits(options, { ...FIRST, ...first }, seconds);
      assert.equal(await waits(options, { ...FIRST, ...first, ...second }), expected);
    });
  }

  it('does not hold back meter.call, whose own rejection pauses the quotas', async (t) => {
    const options = { rpm: 100, runstate: (await startClient(t)).rs };
    await waits(options, FIRST, 600);
    const meter = new Meter('llm', { ...options, timeout: 0 });
    await meter.call('large', (call) => call.reportRejection({ retryAfter: 600 }), { inputTokens: 1 });
    assert.equal(await waits(options, { ...FIRST, server: 'b.test' }), true);
  });

  it('pauses the keys of the fixture', () => {
    const url = new URL('https://a.test/v1/chat/completions');
    const keys = keysFor(
      'llm',
      'spc_1',
      demandOf('chat', url, { model: 'large' }, '', new Headers(FIRST.headers)),
      false,
    );
    assert.deepEqual(
      keys.map(({ key }) => key),
      cases('llm_charges', 'pauseKeys'),
    );
  });

  it('pauses the whole meter if its key may not create quotas', async (t) => {
    const { rs, server } = await startClient(t);
    await rs.setup({ limits: { 'llm:rpm': { max: 100, per: 'minute', mode: 'TOKEN_BUCKET' } } });
    const { key } = await server.http('POST', '/keys', { permissions: ['work'] });
    const options = { rpm: 100, runstate: server.client({ apiKey: key }) };
    assert.deepEqual(
      [await waits(options, FIRST, 60), await waits(options, { ...FIRST, server: 'b.test' })],
      [false, true],
    );
  });
});
