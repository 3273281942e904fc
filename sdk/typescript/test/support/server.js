// In-memory servers with the real API and state machine. One Python subprocess hosts those of a test file.

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { request } from 'node:http';
import { createInterface } from 'node:readline';
import { json } from 'node:stream/consumers';
import { after } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { Runstate } from 'runstate-cluster-sdk';
import { HANG_MS } from './timings.js';

export { BEFORE_EXPIRY_MS, HANG_MS, HANG_SECONDS } from './timings.js';

export const PYTHON =
  process.env.RUNSTATE_TEST_PYTHON ?? fileURLToPath(new URL('../../../../.venv/bin/python', import.meta.url));

/** The number of servers whose tests have not ended. */
export let openServers = 0;

let host;
let lastNumber = 0;
const waiting = new Map();
after(() => host?.stdin.end());

/** Sends a command of the protocol that `runstate_api.testing.server` defines. */
function command(fields) {
  if (host === undefined) {
    host = spawn(PYTHON, ['-m', 'runstate_api.testing.server'], { stdio: ['pipe', 'pipe', 'inherit'] });
    createInterface(host.stdout).on('line', (line) => waiting.get(JSON.parse(line).number)(JSON.parse(line)));
  }
  host.stdin.write(`${JSON.stringify({ ...fields, number: ++lastNumber })}\n`);
  return new Promise((resolve) => waiting.set(lastNumber, resolve));
}

/** Starts an empty server that ends, with its clients, when the test `t` does. By default, it has the highest level. */
export async function startServer(t, { featureLevel } = {}) {
  openServers++;
  const {
    server,
    url,
    space_id: spaceId,
    api_key: apiKey,
  } = await command({ do: 'open', feature_level: featureLevel });
  const clients = [];
  const warnings = [];
  t.after(async () => {
    await Promise.all(clients.map((client) => client.close()));
    await command({ do: 'close', server });
    openServers--;
  });
  return {
    url,
    /** The warnings of all its clients. */
    warnings,
    /** The variables that point a child process at this server. */
    env: { RUNSTATE_API_KEY: apiKey, RUNSTATE_SPACE_ID: spaceId, RUNSTATE_ENDPOINTS: url },

    client(options = {}) {
      const logger = { warn: (message) => warnings.push(message) };
      // One attempt may take the whole default timeout of its request.
      const client = new Runstate({ apiKey, spaceId, endpoints: url, logger, requestTimeoutMs: 30_000, ...options });
      clients.push(client);
      return client;
    },

    /** Moves the server's clock forward. A client notices an expired lease at its next renewal. */
    advance: (seconds) => command({ do: 'advance', server, seconds }),

    /** Raises the feature level, as a leader does once all members support the next one. */
    raiseLevel: () => command({ do: 'raise', server }),

    /** Sends a request without the SDK, to a path in the space, and returns the response's body. */
    async http(method, path, body) {
      const headers = { authorization: `Bearer ${apiKey}`, 'content-type': 'application/json' };
      // Not `fetch`, which takes several times as much CPU time.
      const sent = request(`${url}/v1/spaces/${spaceId}${path}`, { method, headers }).end(JSON.stringify(body));
      const [response] = await once(sent, 'response');
      return json(response);
    },
  };
}

/** Returns the first truthy result of `check`. */
export async function eventually(check, timeoutMs = HANG_MS) {
  const until = performance.now() + timeoutMs;
  for (;;) {
    const result = await check();
    if (result) return result;
    if (performance.now() > until) throw new Error(`still false after ${timeoutMs} ms: ${check}`);
    await sleep(20);
  }
}

/** Returns a promise with its `resolve` and `reject` functions. */
export function deferred() {
  return Promise.withResolvers();
}

/** Blocks the event loop, as `execSync` or a long computation does. */
export function block(ms) {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

/** Resolves with the signal's reason when it aborts. */
export async function aborted(signal) {
  if (!signal.aborted) await once(signal, 'abort');
  return signal.reason;
}

export function range(length) {
  return Array.from({ length }, (_, index) => index);
}
