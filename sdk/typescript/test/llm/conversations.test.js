// What identifies a turn, what a reply says and where it ends, with the values that the Python SDK is tested with.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { canonicalJson, hashArguments } from '../../dist/core/identity/keys.js';
import { countNumbers } from '../../dist/llm/formats/embeddings.js';
import { exactObject } from '../../dist/llm/formats/fields.js';
import { FORMATS } from '../../dist/llm/formats/index.js';
import { KnownItems } from '../../dist/llm/formats/items.js';
import { Summary } from '../../dist/llm/formats/summaries.js';
import { readerFor } from '../../dist/llm/readers.js';
import { EarlierRequests, identify } from '../../dist/llm/adapters/recording/recorded-form.js';
import { cases } from '../support/fixtures.js';
import { encodedEvents } from '../support/providers.js';

function* withOneValueReplaced(value, odd) {
  yield odd;
  if (typeof value !== 'object' || value === null) return;
  for (const [name, each] of Object.entries(value)) {
    for (const changed of withOneValueReplaced(each, odd)) {
      yield Array.isArray(value) ? value.with(Number(name), changed) : { ...value, [name]: changed };
    }
  }
}

describe("a request's conversation", () => {
  const conversations = cases('llm_conversations', 'conversations');

  for (const { name, api, request, said, tools, structured } of conversations) {
    it(name, () => assert.deepEqual(FORMATS[api].converse(request), { said: said ?? request, tools, structured }));
  }

  it('can be hashed although a value has the wrong type', () => {
    for (const odd of [null, true, 7, 'text', [], [null, [1]], {}, { type: {}, role: [] }]) {
      for (const { api, request } of conversations) {
        for (const changed of withOneValueReplaced(request, odd)) {
          const { said, tools } = FORMATS[api].converse(changed);
          assert.deepEqual(JSON.parse(canonicalJson([said, tools]))[1], tools.map(String));
        }
      }
    }
  });
});

describe('a request that repeats earlier messages', () => {
  it('is read as if it were the first, whichever value has changed', () => {
    const earlier = new EarlierRequests();
    for (const odd of [1, true, null, [], [1], {}, { 0: 1 }]) {
      for (const { api, request } of cases('llm_conversations', 'conversations')) {
        for (const changed of withOneValueReplaced(request, odd).drop(1)) {
          const shared = earlier.items.share(structuredClone(changed), JSON.stringify(changed).length);
          const identity = identify(api, '/', shared, earlier);
          assert.equal(identity.request, hashArguments(['/', changed]));
          assert.deepEqual(identity.conversations, identify(api, '/', structuredClone(changed)).conversations);
        }
      }
    }
  });

  it('shares only recent ones', () => {
    const known = new KnownItems();
    const read = (number) => known.share({ messages: [{ content: `${number}`.padEnd(1000) }] }, 1030).messages[0];
    const first = read(0);
    assert.deepEqual([read(1) === first, read(0) === first], [false, true]);
    for (let number = 0; number < 16; number++) read(number);
    assert.notEqual(read(0), first);
  });
});

it('a request for embeddings shows the size of its vectors', () => {
  for (const [body, numbers] of cases('llm_conversations', 'vectors')) assert.equal(countNumbers(body), numbers);
});

describe('a stream finishes or fails with the event that says so', () => {
  for (const { name, api, finishedAt, failedAt, ...stream } of cases('llm_conversations', 'endings')) {
    it(name, () => {
      const [contentType, events] = encodedEvents(stream);
      const stateAfter = (index) => [finishedAt, failedAt].map((at) => at !== null && index >= at);
      for (const size of [1, 1000]) {
        const reader = readerFor(api, contentType, true, false);
        for (const [index, event] of events.entries()) {
          const bytes = Buffer.from(event);
          for (let at = 0; at < bytes.length; at += size) reader.feed(bytes.subarray(at, at + size));
          assert.deepEqual([reader.finished, reader.failed], stateAfter(index));
        }
        if (stream.array) reader.feed(Buffer.from(']'));
        reader.finish();
        assert.deepEqual([reader.finished, reader.failed, reader.streams], [...stateAfter(Infinity), !stream.array]);
      }
    });
  }
});

describe('a body finishes or fails at its end', () => {
  for (const [api, body, finished, failed] of cases('llm_conversations', 'bodies')) {
    it(body, () => {
      const reader = readerFor(api, 'application/json', false, false);
      reader.feed(Buffer.from(body));
      assert.equal(reader.finished, false);
      reader.finish();
      assert.deepEqual([reader.finished, reader.failed], [finished, failed]);
    });
  }
});

describe("a response's summary", () => {
  const summaries = cases('content', 'summaries');
  const summarize = (api, ...events) => {
    const summary = new Summary(api);
    events.forEach((event) => summary.add(event));
    return summary.stored();
  };

  for (const { name, api, json, summary: expected, ...streamed } of summaries) {
    const check = (...start) => {
      const [type, chunks] = json ? ['application/json', [JSON.stringify(json)]] : encodedEvents(streamed);
      const [summary, reader] = [new Summary(api), readerFor(api, type, !json, false)];
      reader.onEvent = (event) => summary.add(event);
      for (const chunk of [...start, ...chunks, streamed.array ? ']' : '']) reader.feed(Buffer.from(chunk));
      reader.finish();
      assert.deepEqual(summary.stored() ?? null, expected);
    };
    it(name, () => check());
    if (!streamed.frames) it(`${name}, after a split byte order mark`, () => check([0xef], [0xbb, 0xbf]));
  }

  it('has only texts although a value has the wrong type', () => {
    for (const odd of [null, true, 7, 'text', [], [null, [1]], {}, { type: {}, index: [] }]) {
      for (const { api, json, sse, array } of summaries) {
        for (const events of withOneValueReplaced(sse ?? array ?? [json], odd)) {
          const given = [events].flat().filter((event) => event?.constructor === Object);
          const { text = '', calls = [] } = summarize(api, ...given) ?? {};
          assert.ok(
            [text, ...calls.flatMap((call) => [call.name, call.arguments])].every((each) => typeof each === 'string'),
          );
        }
      }
    }
  });

  it('keeps a 64-bit ID in the arguments of a whole response', () => {
    const body = '{"content": [{"type": "tool_use", "name": "refund", "input": {"order": 9007199254740993}}]}';
    assert.equal(summarize('messages', exactObject(body)).calls[0].arguments, '{"order":9007199254740993}');
  });

  it('is shortened and says so', () => {
    const text = { type: 'text', text: '😀'.repeat(4000) };
    const call = { type: 'tool_use', name: 'save', input: 'x'.repeat(2000) };
    assert.ok(!('shortened' in summarize('messages', { content: [text, ...Array(32).fill(call)] })));
    for (const [content, expected] of [
      [[text, text], { text: `${text.text}…`, calls: [] }],
      [[{ ...call, input: 'x'.repeat(2001) }], { text: '', calls: [{ name: 'save', arguments: `${call.input}…` }] }],
      [Array(33).fill(call), { text: '', calls: Array(32).fill({ name: 'save', arguments: call.input }) }],
    ]) {
      assert.deepEqual(summarize('messages', { content }), { ...expected, shortened: true });
    }
  });
});

it('keeps tool arguments that are too deep for a hash as text', () => {
  for (const depth of [896, 899, 2000]) {
    const text = `${'['.repeat(depth)}1${']'.repeat(depth)}`;
    const messages = [{ role: 'assistant', tool_calls: [{ function: { name: 'save', arguments: text } }] }];
    const parts = identify('chat', '/v1/chat/completions', { messages }).parts();
    assert.deepEqual(parts['message 1 (assistant)'].content, [{ tool: 'save', arguments: text }]);
  }
});
