// A reservation covers the most that a request allows, and a request that cannot succeed is not repeated.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import OpenAI from 'openai';
import { Meter, refusalOf } from 'runstate-cluster-sdk';
import { rememberContext } from '../../dist/llm/estimates.js';
import { NO_TOKENS } from '../../dist/llm/usage.js';
import { start } from '../queues/helpers.js';
import { deferred, eventually } from '../support/server.js';

const REQUEST = { model: 'thinker', messages: [{ role: 'user', content: 'Research the tides.' }] };
const longAnswer = () => Response.json({ usage: { prompt_tokens: 10, completion_tokens: 30_000 } });

/** Starts a meter of $5, whose model costs $60 for a million output tokens. `sent` counts the provider's requests. */
async function startThinker(t, maxOutputTokens, respond = longAnswer) {
  const started = await start(t);
  const provider = { sent: 0 };
  const fetch = async () => (provider.sent++, respond());
  const prices = { thinker: { input: 0, output: 60, maxOutputTokens } };
  const meter = new Meter('llm', { budget: 5, prices, fetch, runstate: started.rs });
  const client = new OpenAI({ baseURL: 'http://provider.test/v1', apiKey: 'test', fetch: meter.fetch });
  return { ...started, client, provider, ask: () => client.chat.completions.create(REQUEST) };
}

describe('a request without an output limit', { concurrency: true }, () => {
  it('stays within the budget beside nine others, and explains their wait once', async (t) => {
    const mayAnswer = deferred();
    const { ask, provider, server } = await startThinker(t, 30_000, () => mayAnswer.promise.then(longAnswer));
    const calls = Promise.allSettled(Array.from({ length: 10 }, ask));
    await eventually(() => server.warnings.length > 0 && provider.sent === 2);
    mayAnswer.resolve();
    const refused = (await calls).filter(({ reason }) => refusalOf(reason)?.name === 'BudgetExceededError');
    assert.deepEqual([provider.sent, refused.length], [2, 8]);
    assert.equal(refusalOf(refused[0].reason).details.exhausted, undefined); // a job would keep its attempts
    assert.deepEqual(server.warnings, [
      "runstate: meter 'llm': calls wait because others have reserved budget 'llm'. A request for model 'thinker' " +
        'has no output limit, so it reserves 1.8 for up to 30000 output tokens. Set an output limit in the request, ' +
        'such as max_tokens, or raise the budget.',
    ]);
  });

  it('fails its job at once if it reserves more than the whole limit', async (t) => {
    const { rs, serve, ask, provider } = await startThinker(t, undefined);
    const research = rs.agent('research', ask);
    serve();
    await assert.rejects(research('tides'), { attempts: 1, budget: 'llm', message: /7\.68 needed.* Set an output/ });
    assert.equal(provider.sent, 0);
  });

  it('needs a count as the largest output of its model', () => {
    const prices = { thinker: { maxOutputTokens: 0 } };
    assert.throws(() => new Meter('llm', { budget: 5, prices }), /prices\['thinker'\]\.maxOutputTokens: must be/);
  });
});

it('a request reserves for the response that it continues', async (t) => {
  const reply = { id: 'resp_long', usage: { input_tokens: 90_000, output_tokens: 7000 }, output: [] };
  const { rs } = await start(t);
  const prices = { reader: { input: 40, output: 0 } };
  const { fetch } = new Meter('llm', { budget: 5, prices, fetch: async () => Response.json(reply), runstate: rs });
  const post = (fields) =>
    fetch('http://provider.test/v1/responses', {
      method: 'POST',
      body: JSON.stringify({ model: 'reader', ...fields }),
    });
  await (await post()).json();
  assert.match(refusalOf(await post({ previous_response_id: reply.id })).message, /available, 3\.89\d* needed/);
});

for (const durable of [false, true]) {
  it(`a request that exceeds the context window is sent twice, with durable: ${durable}`, async (t) => {
    const error = { message: 'too many tokens', type: 'invalid_request_error', code: 'context_length_exceeded' };
    const { rs, serve, ask, provider } = await startThinker(t, 1000, () => Response.json({ error }, { status: 400 }));
    const grade = rs.queue('grades', ask, { durable, backoff: 0 });
    serve();
    await assert.rejects(grade('a long row'), { attempts: 2, message: /too many tokens/ });
    assert.equal(provider.sent, 2);
  });
}

it('a job counts the response in its history, if its process has forgotten that', async (t) => {
  const { rs, serve } = await start(t);
  const reply = { id: 'resp_recorded', usage: { input_tokens: 90_000, output_tokens: 7000 }, output: [] };
  const prices = { reader: { input: 40, output: 0 } };
  const { fetch } = new Meter('llm', { budget: 5, prices, fetch: async () => Response.json(reply), runstate: rs });
  const post = (fields) =>
    fetch('http://provider.test/v1/responses', {
      method: 'POST',
      body: JSON.stringify({ model: 'reader', ...fields }),
    });
  const research = rs.agent(
    'research',
    async () => {
      await (await post()).json();
      for (let other = 0; other < 10_000; other++) rememberContext(`resp_${other}_other`, NO_TOKENS); // so it is forgotten
      await post({ previous_response_id: reply.id });
    },
    { attempts: 1 },
  );
  serve();
  await assert.rejects(research('tides'), /available, 3\.89\d* needed/);
});
