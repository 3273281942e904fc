// Find a job that has succeeded, export it, and fork it from a step.

import assert from 'node:assert/strict';
import { mkdtempDisposable, writeFile } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { it } from 'node:test';
import { ask, context, receive, step, use } from 'runstate-cluster-sdk';
import { readBodies, readContents } from '../../dist/durable/history/content.js';
import { read } from '../../dist/durable/history/job-file.js';
import { LARGE, MemoryStore } from '../support/memory-store.js';
import { test } from './scene.js';

const KEPT = { isAgent: true, keepHistory: '7d' };

test('finds jobs by label, time, state and build in the current run', async (scene) => {
  scene.rs = scene.server.client({ build: 'old' });
  const grade = scene.rs.queue('grade', (text) => text);
  const customer = scene.rs.child(undefined, { key: 'acme' });
  scene.job = await use(customer, () => grade.send('The charger melted'));
  await scene.finish();
  const other = await grade.send('Another CHARGER', { delay: '1h' });
  for (const [filters, jobs] of [
    [{ search: 'charger', since: '1h' }, [other, scene.job]],
    [{ state: 'delayed' }, [other]],
    [{ limit: 1 }, [other]],
    [{ build: 'old', since: '2020-01-01T00:00:00Z' }, [scene.job]],
    [{ state: 'waiting' }, []],
    [{ until: new Date('2020-01-01') }, []],
  ]) {
    const ids = (await grade.jobs(filters)).map(({ job }) => job.id);
    assert.deepEqual(
      ids,
      jobs.map(({ id }) => id),
    );
  }
  const own = await use(customer, () => grade.jobs({ search: 'charger' }));
  assert.deepEqual(
    own.map(({ label, build }) => [label, build]),
    [['The charger melted', 'old']],
  );
  await assert.rejects(grade.jobs({ state: 'done' }), /state: must be one of/);
});

for (const hasEnded of [false, true]) {
  test(`a fork replays the earlier calls, and runs the rest as another job (run ended: ${hasEnded})`, async (scene) => {
    let rubric = 'lenient';
    const lookUp = scene.rs.once(() => scene.effects.push('look up'), { name: 'lookUp' });
    const publish = step(() => context().key, { name: 'publish' });
    const program = async () => {
      const part = scene.rs.child('research');
      const result = await use(part, async () => {
        await lookUp();
        const draft = await scene.ask('draft');
        await scene.act('check');
        return {
          replies: [draft, await scene.ask(rubric)],
          ids: [context().jobId, await part.runId(), await publish()],
        };
      });
      await part.finish();
      return result;
    };
    const request = scene.rs.child('request', { key: 'r1' });
    await use(request, () => scene.start(program, KEPT));
    const original = await scene.finish();
    if (hasEnded) await request.finish();
    rubric = 'strict';
    const calls = (await scene.job.steps()).filter(({ kind }) => kind === 'model');
    scene.job = await scene.job.fork({ fromStep: calls[1].number });
    const { replies, ids } = await scene.finish();
    assert.deepEqual([replies, scene.effects, ids[0]], [['draft-1', 'strict-3'], ['look up', 'check'], scene.job.id]);
    assert.ok(new Set(ids).isDisjointFrom(new Set(original.ids)));
  });
}

test('a fork keeps an answer only if the caller says so', async (scene) => {
  await scene.start(async () => scene.act(`refund ${await ask('Refund?')}`), KEPT);
  await scene.pause();
  await (await scene.job.questions())[0].answer('$40');
  await scene.finish();
  const fromStep = (await scene.job.steps()).at(-1).number;
  await assert.rejects(scene.job.fork({ fromStep }), ({ details }) => details.reason === 'keeps_answer');
  scene.job = await scene.job.fork({ fromStep, keepAnswers: true });
  assert.equal(await scene.finish(), 'did refund $40');
});

test('a fork that diverges fails instead of waiting for the old build', async (scene) => {
  const program = async (first) => [await scene.act(first), await scene.work('answer', 0)];
  scene.rs = scene.server.client({ build: 'old' });
  await scene.run(() => program('look up'), KEPT);
  scene.job = await scene.job.fork({ fromStep: (await scene.job.steps()).at(-1).number });
  scene.rs = scene.server.client({ build: 'new' });
  scene.define(() => program('screen'), { ...KEPT, replayTimeout: 0.2 });
  assert.match(await scene.finish(), /DivergedError/);
});

test('an export has the values that a replay reads from the payload store', async (scene) => {
  await using folder = await mkdtempDisposable(join(tmpdir(), 'export-'));
  scene.rs = scene.server.client({ payloadStore: new MemoryStore() });
  const writer = scene.rs.agent('writer', (text) => `${text} written`);
  const load = step(() => `${LARGE} read`, { name: 'load' });
  const program = async () => {
    await load();
    await writer(LARGE);
    await receive('more');
    return `${LARGE} result`;
  };
  scene.job = await scene.define(program, KEPT).send(`${LARGE} input`);
  await scene.job.send('more', `${LARGE} sent`);
  await scene.finish();
  const path = join(folder.path, 'job.json');
  const file = await scene.job.export(path);
  assert.deepEqual(await read(path), file);
  const endings = Object.values(file.payloads).map((text) => text.replace(`${LARGE} `, ''));
  assert.deepEqual(endings.sort(), ['input', 'read', 'result', 'sent', 'written']);
});

it('opens an exported job of format 1 that the Python SDK has written', async () => {
  const { records, messages, payloads } = await read(join(import.meta.dirname, '../../../fixtures/exported-job.json'));
  const contents = await readContents(records, messages, async () => null);
  assert.equal(contents.values().find((each) => 'question' in each).result, true);
  const { stored } = readBodies(records, ['outcome']).find((body) => 'stored' in body);
  assert.match(payloads[stored['$runstate.payload'].sha256].text, /^Order A-1/);
});

it('refuses other files', async () => {
  await using folder = await mkdtempDisposable(join(tmpdir(), 'export-'));
  const path = join(folder.path, 'job.json');
  for (const [text, cause] of [
    ['[', /not an/],
    ['null', /not an/],
    ['{"exportedJob": 2}', /format 2/],
  ]) {
    await writeFile(path, text);
    await assert.rejects(read(path), cause);
  }
});
