// A `once` key has the data of a tool's context, and a second closure under one name is refused.

import assert from 'node:assert/strict';
import { it } from 'node:test';
import { runInThisContext } from 'node:vm';
import { context, use } from 'runstate-cluster-sdk';
import { hashArguments } from '../../dist/core/identity/keys.js';
import { Origin } from '../../dist/durable/history/upcast.js';
import { test } from '../durable/scene.js';
import { startClient } from '../support/verbs.js';

const name = 'invoices';
const MAY = { month: 'May' };
const options = (context) => ({ toolCallId: crypto.randomUUID(), messages: [], context });

class Connection {}

function counter(rs, more = {}) {
  let calls = 0;
  return rs.once(() => ++calls, { name, ...more });
}

const toolFor = (rs, tenant, more = {}) => rs.once((month) => `${month} of ${tenant}`, { name, ...more });

it('gives the tenants in a context their own results', async (t) => {
  const invoices = counter((await startClient(t)).rs);
  const contexts = [{ tenant: 'acme' }, { tenant: 'globex' }, { ids: new Set([1]) }, { ids: new Set([2]) }];
  const results = [];
  for (const each of [...contexts, ...contexts]) results.push(await invoices(MAY, options(each)));
  assert.deepEqual(results, [1, 2, 3, 4, 1, 2, 3, 4]);
  assert.equal(await invoices(MAY, { ...options(), experimental_context: contexts[0] }), 1);
  assert.ok(await invoices.forget(MAY, contexts[0]));
});

it('keeps the key of a call whose context has no data', async (t) => {
  const invoices = (await startClient(t)).rs.once(() => context().key, { name });
  for (const empty of [undefined, null, {}]) {
    assert.equal(await invoices(MAY, options(empty)), `${name}:${hashArguments([MAY])}`);
  }
});

it('refuses other objects in a context, unless a key or a run with a key decides', async (t) => {
  const { rs } = await startClient(t);
  const connected = (user) => options({ user, db: new Connection() });
  const refused = { name: 'ConfigError', message: /its context has an instance of Connection.*Pass key/ };
  const invoices = counter(rs);
  await assert.rejects(invoices(MAY, connected('ann')), refused);
  await assert.rejects(rs.once(rs.slots('db', String, { max: 1 }), { name })(MAY, connected('ann')), refused);
  assert.equal(await counter(rs, { key: (_, { context }) => context.user })(MAY, connected('ann')), 1);
  const results = [];
  for (const [key, user] of [
    ['acme', 'ann'],
    ['globex', 'ann'],
    ['acme', 'bob'],
    ['acme', 'ann'],
  ]) {
    results.push(await use(rs.child('customer', { key }), () => invoices(MAY, connected(user))));
  }
  assert.deepEqual(results, [1, 2, 3, 1]);
});

it('refuses a second closure under one name, unless a key or another run tells them apart', async (t) => {
  const { rs } = await startClient(t);
  const first = toolFor(rs, 'acme');
  assert.equal(await first('May'), 'May of acme');
  await assert.rejects(toolFor(rs, 'globex')('May'), {
    name: 'ConfigError',
    message: /its function was created again/,
  });
  assert.equal(await first('May'), 'May of acme');
  for (const tenant of ['acme', 'globex', 'acme']) {
    assert.equal(await toolFor(rs, tenant, { key: (month) => `${tenant} ${month}` })('May'), `May of ${tenant}`);
    assert.equal(
      await use(rs.child('customer', { key: tenant }), () => toolFor(rs, tenant)('May')),
      `May of ${tenant}`,
    );
    assert.equal(await use(rs.child(), () => toolFor(rs, tenant)('May')), `May of ${tenant}`);
  }
});

it('refuses a method on a second object, unless the function does not use that object', async (t) => {
  const { rs } = await startClient(t);
  const methods = {
    invoices: rs.once(
      function (month) {
        return `${month} of ${this.tenant}`;
      },
      { name },
    ),
    weather: rs.once((month) => `this ${month}`, { name: 'weather' }),
  };
  const [acme, globex] = ['acme', 'globex'].map((tenant) => ({ tenant, ...methods }));
  assert.equal(await acme.invoices('May'), 'May of acme');
  await assert.rejects(globex.invoices('May'), { name: 'ConfigError', message: /called on a second object/ });
  assert.equal(await acme.invoices('June'), 'June of acme');
  assert.equal(await use(rs.child('customer', { key: 'globex' }), () => globex.invoices('May')), 'May of globex');
  assert.deepEqual([await acme.weather('May'), await globex.weather('May')], ['this May', 'this May']);
});

it('accepts the function of a script that was loaded again', async (t) => {
  const { rs } = await startClient(t);
  const load = (version) =>
    runInThisContext(`(rs) => rs.once(() => 1, { name: 'price' }) // ${version}`, 'tools.js')(rs);
  assert.deepEqual([await load(1)(), await load(2)()], [1, 1]);
});

test('accepts the function that each attempt of a job creates, but not that of another job', async (s) => {
  const program = () => toolFor(s.rs, 'acme')('May');
  assert.equal(await s.runTwice(program), 'May of acme');
  s.job = await s.define(program, { attempts: 1 }).send('another input');
  assert.match(await s.finish(), /its function was created again/);
});

test('fails a job at once, although a framework hides the refusal', async (s) => {
  const invoices = counter(s.rs);
  const program = async () => {
    s.effects.push('pass');
    await invoices(MAY, options(new Connection())).catch(() => {});
  };
  assert.match(await s.run(program), /once 'invoices' was refused/);
  assert.deepEqual(s.effects, ['pass']);
});

test('keeps the earlier keys in a job that began with them', async (s, t) => {
  t.mock.getter(Origin.prototype, 'keysOnceByArguments', () => true);
  const call = () => s.rs.once(() => context().key, { name })(MAY, options({ tenant: 'acme', db: new Connection() }));
  const key = `${name}:${hashArguments([MAY])}`;
  assert.deepEqual(await s.run(async () => [await call(), await call()]), [key, key]);
});
