// A meter with a budget charges or refuses each request that is known to be paid, and lets the others pass.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Meter, refusalOf } from 'runstate-cluster-sdk';
import { isPaidPost } from '../../dist/llm/requests.js';
import { classify } from '../../dist/core/work/verdicts.js';
import { cases } from '../support/fixtures.js';
import { startClient } from '../support/verbs.js';

function argumentsOf({ path, fields = {}, file }) {
  const form = new FormData();
  for (const [name, value] of Object.entries(fields)) form.set(name, value);
  form.set('file', new File([new Uint8Array(file)], 'tides.bin'));
  return [`http://provider.test${path}`, { method: 'POST', body: file ? form : JSON.stringify(fields) }];
}

function responseOf({ sse, reply = {} }) {
  if (sse === undefined) return Response.json(reply);
  const events = sse.map((event) => `data: ${JSON.stringify(event)}\n\n`).join('');
  return new Response(events, { headers: { 'content-type': 'text/event-stream' } });
}

/** `sent` lists the bodies that have reached the provider, and `reserved` the money that was reserved then. */
async function start(t, response = {}) {
  const started = await startClient(t);
  const sent = [];
  const reserved = [];
  const fetch = async (...args) => {
    sent.push(await new Request(...args).arrayBuffer());
    if (response.reserved) reserved.push((await started.balance()).reserved);
    return responseOf(response);
  };
  const meter = (options, name = 'llm') =>
    new Meter(name, { budget: 5, provider: 'openai', runstate: started.rs, fetch, ...options });
  return { ...started, sent, reserved, meter };
}

describe('a paid request', { concurrency: true }, () => {
  it('is known by its path', () => {
    for (const [host, path, isPaid] of cases('llm_paid', 'paths')) assert.equal(isPaidPost(host, path), isPaid, path);
  });

  for (const each of cases('llm_paid', 'media')) {
    it(`is charged for ${each.name}`, async (t) => {
      const { meter, sent, reserved, balance, server } = await start(t, each);
      const { fetch } = meter();
      await (await fetch(...argumentsOf(each))).text();
      await (await fetch(new Request(...argumentsOf(each)))).text();
      assert.deepEqual(reserved, [each.reserved, each.reserved].map(Number));
      assert.deepEqual(await balance(), { spent: 2 * each.charge, reserved: 0 });
      assert.ok(sent.every((body) => body.byteLength > (each.file ?? 0)));
      assert.deepEqual(
        server.warnings.map((warning) => warning.includes(each.warning)),
        each.warning ? [true] : [],
      );
    });
  }

  it('is refused for good if it cannot be charged, unless the program decides', async (t) => {
    const { meter, sent } = await start(t);
    const capped = meter();
    for (const each of cases('llm_paid', 'unchargeable')) {
      const response = await capped.fetch(...argumentsOf(each));
      assert.match(refusalOf(response).message, new RegExp(`are refused.*POST ${each.path}.*meter.call`));
      assert.equal(classify(Object.assign(new Error('400'), { headers: response.headers })).job, 'fail');
      assert.equal(sent.length, 0);
      await meter({ unmetered: 'warn' }).fetch(...argumentsOf(each));
      await meter({ budget: undefined }, 'free').fetch(...argumentsOf(each));
      await capped.call('gpt-4o', () => capped.fetch(...argumentsOf(each)), { inputTokens: 1, maxOutputTokens: 1 });
      assert.equal(sent.splice(0).length, 3);
    }
  });

  it('for an image is charged by meter.call alone', async (t) => {
    const [picture] = cases('llm_paid', 'media');
    const { meter, balance } = await start(t, picture);
    const capped = meter();
    const draw = async (call) => {
      await (await capped.fetch(...argumentsOf(picture))).text();
      call.reportUsage({ inputTokens: 1, outputTokens: 1, cost: '0.04' });
    };
    await capped.call('gpt-image-1', draw, { inputTokens: 1, maxOutputTokens: 1 });
    assert.deepEqual(await balance(), { spent: 0.04, reserved: 0 });
  });

  it('counts as a call of an endpoint, which throws its refusal', async (t) => {
    const [picture] = cases('llm_paid', 'media');
    const { meter, balance, server } = await start(t, picture);
    const post = (path) =>
      meter().endpoint('http://provider.test', async (url) =>
        (await fetch(url + path, argumentsOf(picture)[1])).text(),
      );
    await post(picture.path);
    assert.deepEqual([(await balance()).spent, server.warnings], [Number(picture.charge), []]);
    await assert.rejects(post('/v1/videos'), /are refused/);
  });

  it('is none that is free', async (t) => {
    const { meter, sent, server } = await start(t);
    const { fetch } = meter();
    for (const path of ['moderations', 'files', 'vector_stores', 'vector_stores/vs_1/file_batches']) {
      await fetch(...argumentsOf({ path: `/v1/${path}` }));
    }
    assert.deepEqual([sent.length, server.warnings.length], [4, 0]);
  });

  it('for a batch is refused outside meter.call, which needs no money beside its reservation', async (t) => {
    const { meter, sent, server, rs, balance } = await start(t);
    await rs.setup({ budgets: { llm: { limit: 5 } } });
    const capped = meter();
    const submit = () => capped.fetch(...argumentsOf({ path: '/v1/batches' }));
    const reservation = await (await rs.scopes.create()).budget('llm').reserve({ amount: 5 });
    await capped.call('gpt-4o', submit, { inputTokens: 0, maxOutputTokens: 0 });
    await capped.fetch('http://provider.test/v1/batches');
    await capped.fetch(...argumentsOf({ path: '/v1/batches/17/cancel' }));
    await reservation.settle({ amount: '1.25', usageKey: 'batch', final: true });
    assert.deepEqual([await balance(), server.warnings], [{ spent: 1.25, reserved: 0 }, []]);
    assert.match(refusalOf(await submit()).message, /are refused.*POST \/v1\/batches.*reserve.*meter.call/);
    assert.equal(sent.length, 3);
  });
});
