import assert from 'node:assert/strict';
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { hostname, tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterEach, beforeEach, describe, it } from 'node:test';
import { fileURLToPath } from 'node:url';
import { inspect } from 'node:util';
import { ConfigError, Runstate } from 'runstate-cluster-sdk';
import { mergeOptions, resolveConfig } from '../../dist/config/config.js';
import { stoppedNode } from '../support/nodes.js';
import { eventually, startServer } from '../support/server.js';

const REQUIRED = { apiKey: 'rsk_secret', spaceId: 'space' };

describe('settings', () => {
  const original = process.env;
  beforeEach(() => void (process.env = {}));
  afterEach(() => void (process.env = original));

  it('have defaults, except for the API key and the space', () => {
    assert.deepEqual(resolveConfig(REQUIRED), {
      transport: {
        apiKey: 'rsk_secret',
        endpoints: ['http://127.0.0.1:7070'],
        ca: undefined,
        proxies: {},
        timeoutMs: 30_000,
        attemptMs: 10_000,
        retries: Infinity,
      },
      spaceId: 'space',
      run: 'default',
      holder: `${hostname()}-${process.pid}`,
      maxBlockedMs: 600_000,
      outageGraceMs: undefined,
      hasTimeout: false,
      payloadStore: undefined,
      build: undefined,
      leftovers: false,
    });
  });

  it('take the build from its variable, and need one for leftovers', () => {
    process.env.RUNSTATE_LEFTOVERS = '1';
    assert.throws(() => resolveConfig(REQUIRED), /RUNSTATE_LEFTOVERS: needs RUNSTATE_BUILD/);
    process.env.RUNSTATE_BUILD = '3f2a';
    const { build, leftovers } = resolveConfig(REQUIRED);
    assert.deepEqual([build, leftovers], ['3f2a', true]);
  });

  it('take a grace period of at most ten minutes from the option or the variable', () => {
    const graceMs = (outageGrace) => resolveConfig({ ...REQUIRED, outageGrace }).outageGraceMs;
    process.env = { RUNSTATE_OUTAGE_GRACE: '5m' };
    assert.deepEqual([graceMs(), graceMs(0), graceMs('10m')], [300_000, 0, 600_000]);
    assert.throws(() => graceMs(601), { name: 'ConfigError', message: /^outageGrace: must be at most 10 minutes/ });
    process.env = { RUNSTATE_OUTAGE_GRACE: '1h' };
    assert.throws(() => graceMs(), /RUNSTATE_OUTAGE_GRACE: must be at most 10 minutes/);
  });

  it('come from the environment, without surrounding whitespace, unless they are passed', () => {
    process.env = { RUNSTATE_API_KEY: 'rsk_file\n', RUNSTATE_SPACE_ID: ' s1 ', RUNSTATE_RUN: 'nightly' };
    const pick = ({ transport, spaceId, run }) => [transport.apiKey, spaceId, run];
    assert.deepEqual(pick(resolveConfig({})), ['rsk_file', 's1', 'nightly']);
    assert.deepEqual(pick(resolveConfig({ ...REQUIRED, run: 'mine' })), ['rsk_secret', 'space', 'mine']);
  });

  it('take the endpoints from the first source that is set', () => {
    const endpoints = (options) => resolveConfig({ ...REQUIRED, ...options }).transport.endpoints;
    process.env = { RUNSTATE_BASE_URL: 'http://d', RUNSTATE_ENDPOINTS: ' ' };
    assert.deepEqual(endpoints({}), ['http://d']);
    process.env.RUNSTATE_ENDPOINTS = 'http://c:1/, https://[::1]:2/api/,,http://c:1';
    assert.deepEqual(endpoints({}), ['http://c:1', 'https://[::1]:2/api']);
    assert.deepEqual(endpoints({ baseUrl: 'http://b' }), ['http://b']);
    assert.deepEqual(endpoints({ baseUrl: 'http://b', endpoints: ['http://a'] }), ['http://a']);
  });

  it('turn discovery on by option or variable', () => {
    const discovers = (options) => 'discovery' in resolveConfig({ ...REQUIRED, ...options }).transport;
    process.env = { RUNSTATE_DISCOVER_NODES: 'True' };
    assert.deepEqual([discovers({}), discovers({ discoverNodes: false })], [true, false]);
    assert.throws(() => discovers({ discoverNodes: 'no' }), /discoverNodes: must be true or false/);
    process.env = { RUNSTATE_DISCOVER_NODES: 'maybe' };
    assert.throws(() => discovers({}), /RUNSTATE_DISCOVER_NODES: must be/);
  });

  it('never give an attempt more time than its request', () => {
    const timeouts = (options) => {
      const { attemptMs, timeoutMs } = resolveConfig({ ...REQUIRED, ...options }).transport;
      return [attemptMs, timeoutMs];
    };
    assert.deepEqual(timeouts({ timeout: '2s' }), [2000, 2000]);
    assert.deepEqual(timeouts({ requestTimeoutMs: 45_000 }), [45_000, 45_000]);
  });

  it('let a later alias replace an earlier option, and ignore undefined', () => {
    const first = { ...REQUIRED, endpoints: 'http://a', worker: 'old' };
    const config = resolveConfig(mergeOptions(first, { baseUrl: 'http://b', holder: 'new', spaceId: undefined }));
    assert.deepEqual([config.transport.endpoints, config.holder, config.spaceId], [['http://b'], 'new', 'space']);
  });

  it('are validated on first use, so the environment can be loaded after the import', () => {
    const rs = new Runstate();
    assert.throws(() => rs.spaceId, ConfigError);
    process.env = { RUNSTATE_API_KEY: 'rsk_late', RUNSTATE_SPACE_ID: 'late' };
    assert.equal(rs.spaceId, 'late');
  });

  for (const [options, message] of [
    [{ apiKey: ' ' }, /apiKey is not configured.*RUNSTATE_API_KEY.*runstate up/],
    [{ spaceId: undefined }, /spaceId is not configured.*RUNSTATE_SPACE_ID/],
    [{ apiKey: 'rsk_a\nb' }, /^apiKey: must contain only printable ASCII, without spaces$/],
    [{ endpoints: 'n1:7070' }, /^endpoints: 'n1:7070' is not a valid node URL/],
    [{ baseUrl: 'http://n1:99999' }, /^baseUrl: .* not a valid node URL/],
    [{ endpoints: ['http://n1?x=1'] }, /not a valid node URL/],
    [{ endpoints: [] }, /^endpoints: must contain at least one URL/],
    [{ timeout: 0 }, /^timeout: must be more than 0/],
    [{ timeout: 'soon' }, /^timeout: 'soon' is not a duration/],
    [{ requestTimeoutMs: 0.5 }, /^requestTimeoutMs:/],
    [{ retries: -1 }, /^retries:/],
    [{ maxBlocked: -1 }, /^maxBlocked:/],
    [{ run: '' }, /^run:/],
    [{ worker: 7 }, /^worker:/],
    [{ logger: 'console' }, /^logger: must be an object with a warn method/],
    [{ api_key: 'rsk_secret' }, /unknown option 'api_key'/],
    [{ caFile: 'missing.pem' }, /failed to load the CA certificate missing.pem.*RUNSTATE_CA_FILE/],
    [{ caFile: fileURLToPath(import.meta.url) }, /failed to load the CA certificate/],
  ]) {
    it(`reject ${inspect(options, { maxStringLength: 20, breakLength: Infinity })}`, () => {
      assert.throws(() => new Runstate({ ...REQUIRED, ...options }).spaceId, { name: 'ConfigError', message });
    });
  }
});

describe('the env file', () => {
  const [environment, directory] = [process.env, process.cwd()];
  const LINES = [
    'export RUNSTATE_API_KEY=rsk_local # the key',
    'RUNSTATE_SPACE_ID="local"',
    "export RUNSTATE_ENDPOINTS='http://n1:1,http://n2:2'",
    'export RUNSTATE_OPERATOR_KEY=operator',
    'export RUNSTATE_RUN=other',
  ];
  beforeEach(() => {
    process.env = {};
    process.chdir(mkdtempSync(join(tmpdir(), 'runstate-')));
    mkdirSync('.runstate');
    writeFileSync('.runstate/env', LINES.join('\n'));
  });
  afterEach(() => {
    const temporary = process.cwd();
    process.env = environment;
    process.chdir(directory);
    rmSync(temporary, { recursive: true });
  });
  it('can turn discovery on', () => {
    writeFileSync('.runstate/env', [...LINES, 'RUNSTATE_DISCOVER_NODES=1'].join('\n'));
    assert.ok(resolveConfig({}).transport.discovery);
  });

  const access = (options) => {
    const { transport, spaceId, run } = resolveConfig(options);
    return [transport.apiKey, spaceId, transport.endpoints.join(), run];
  };

  it('supplies the key, space and endpoints, also with a byte order mark and CRLF', () => {
    writeFileSync('.runstate/env', `\ufeff${LINES.join('\r\n')}`);
    assert.deepEqual(access({}), ['rsk_local', 'local', 'http://n1:1,http://n2:2', 'default']);
    assert.deepEqual(access({ baseUrl: 'http://n2:2' }), ['rsk_local', 'local', 'http://n2:2', 'default']);
    assert.deepEqual(process.env, {});
  });

  it('may have comments, blank lines, spaces around = and empty values', () => {
    const lines = [
      '# local',
      '',
      'RUNSTATE_API_KEY = rsk_local',
      "RUNSTATE_SPACE_ID='local' # ours",
      'RUNSTATE_CA_FILE=',
    ];
    writeFileSync('.runstate/env', lines.join('\n'));
    assert.deepEqual(access({}), ['rsk_local', 'local', 'http://127.0.0.1:7070', 'default']);
  });

  it('is rejected with its name, the cause and the remedy if it is not UTF-8', () => {
    const message = 'failed to read .runstate/env: it is not UTF-8 text. Save it as UTF-8.';
    writeFileSync('.runstate/env', ['# caf\xe9', ...LINES].join('\n'), 'latin1');
    assert.throws(() => access({}), { name: 'ConfigError', message });
    writeFileSync('.runstate/env', `\ufeff${LINES.join('\n')}`, 'utf16le');
    assert.throws(() => access({}), { name: 'ConfigError', message });
    assert.throws(() => access({ ...REQUIRED, caFile: '.runstate/env' }), /UTF-16, but must be UTF-8/);
  });

  it('is not used by a configured client, or mixed with the settings of another cluster', () => {
    assert.deepEqual(access(REQUIRED), ['rsk_secret', 'space', 'http://127.0.0.1:7070', 'default']);
    for (const options of [{ endpoints: 'http://other' }, { apiKey: 'rsk_other' }, { spaceId: 'other' }]) {
      assert.throws(() => access(options), /is not configured.*\.runstate\/env was ignored/);
    }
  });

  it('is named in the error if it is incomplete or unreadable', () => {
    writeFileSync('.runstate/env', LINES[0]);
    assert.throws(() => access({}), /\.runstate\/env has no valid RUNSTATE_SPACE_ID/);
    rmSync('.runstate/env');
    mkdirSync('.runstate/env');
    assert.throws(() => access({}), /failed to read \.runstate\/env/);
  });
});

it('a client says how to start a local cluster while it is still retrying', async () => {
  const [warnings, { url }] = [[], await stoppedNode()];
  const rs = new Runstate({ ...REQUIRED, endpoints: url, logger: { warn: (message) => warnings.push(message) } });
  const joining = assert.rejects(rs.runId(), { name: 'UnavailableError' });
  await eventually(() => warnings.length > 0);
  await Promise.all([rs.close(), joining]);
  assert.deepEqual(warnings, [`runstate: no cluster is running at ${url}. Start it with \`runstate up\`. Retrying...`]);
});

describe('the API key', () => {
  const dump = (value) => inspect(value, { depth: 8, showHidden: true });

  it('is not shown when it is passed in place of the options', () => {
    for (const options of ['rsk_secret', [REQUIRED]]) {
      assert.throws(
        () => new Runstate(options),
        (error) => error instanceof ConfigError && !dump(error).includes('rsk_secret'),
      );
    }
  });

  it('is not shown by clients, handles, leases or errors', async (t) => {
    const server = await startServer(t);
    const rs = server.client();
    const run = await rs.scopes.create();
    const lease = await run.claim('file:a').acquire();
    const failure = (promise) => promise.then(assert.fail, (error) => error);
    const errors = await Promise.all([
      failure(run.claim('file:a').acquire()),
      failure(server.client({ endpoints: (await stoppedNode()).url, retries: 0 }).scopes.create()),
    ]);
    const apis = [rs.scopes, rs.pools, rs.quotas, rs.budgets, rs.mailboxes, rs.events, rs.diagnostics, rs.run('other')];
    const handles = [run, run.claim('a'), run.pool('a'), run.quota('a'), run.budget('a'), run.mailbox('a'), lease];
    const text = dump([rs, apis, handles, rs.queue('reviews'), errors]);
    assert.match(text, /file:a/);
    assert.ok(!text.includes(server.env.RUNSTATE_API_KEY));
    assert.ok(!text.includes(lease.token()));
  });
});
