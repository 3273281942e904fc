// What identifies a turn and where a reply ends, with the values that the Python SDK is tested with.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { canonicalJson } from '../../dist/keys.js';
import { FORMATS } from '../../dist/llm/formats/index.js';
import { readerFor } from '../../dist/llm/readers.js';
import { cases } from '../support/fixtures.js';
import { frame } from '../support/providers.js';

function* withOneValueReplaced(value, odd) {
  yield odd;
  if (typeof value !== 'object' || value === null) return;
  for (const [name, each] of Object.entries(value)) {
    for (const changed of withOneValueReplaced(each, odd)) {
      yield Array.isArray(value) ? value.with(Number(name), changed) : { ...value, [name]: changed };
    }
  }
}

function encodedEvents({ frames, array, sse }) {
  if (frames) return ['application/vnd.amazon.eventstream', frames.map(frame)];
  if (array) return ['application/json', array.map((each, at) => `${at ? ',' : '['}\n${JSON.stringify(each)}`)];
  return ['text/event-stream', sse.map((each) => `data: ${each === '[DONE]' ? each : JSON.stringify(each)}\n\n`)];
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
