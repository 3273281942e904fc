/**
 * The `once` verb: runs a function once per run for the same arguments, and shares the result.
 *
 * The name and the arguments identify a call completely, so the client sends no fingerprint. It therefore shares the
 * result of any Python function that has the same name.
 */

import { mayHaveApplied } from '../../codes.js';
import { type Abortable, checkCallback, checkName, checkOptions, type Duration } from '../../config/arguments.js';
import { checkKey, hashArguments } from '../../core/identity/keys.js';
import type { Lease } from '../../core/leases/lease.js';
import { checkAttempts, leaseSeconds, ttlMs } from '../../core/resources/declarations.js';
import { isChecking, refuseInCheck } from '../../core/runtime/call-state.js';
import type { Instant } from '../../core/runtime/clock.js';
import { parse } from '../../core/runtime/json.js';
import { describeError } from '../../core/runtime/log.js';
import { withController } from '../../core/runtime/signals.js';
import { ignoreLoss, sendWithRetries } from '../../core/session/background-retry.js';
import type { Space } from '../../core/session/space.js';
import { operation, type Wire } from '../../core/transport/routes.js';
import {
  isReference,
  needsUpload,
  pack,
  type StoreWait,
  unescaped,
  unpack,
  upload,
} from '../../core/values/payloads.js';
import { waiting } from '../../core/waits/deadlocks.js';
import { type Poll, pollWhile } from '../../core/waits/long-poll.js';
import { type AnyFunction, type CallTracker, unwrap } from '../../core/work/call-tracking.js';
import { isOwnSignal } from '../../core/work/context.js';
import { ALONE, sendAlone, type SendEnd } from '../../core/work/endings.js';
import { callGraceMs, currentJob, onceOwner } from '../../core/work/job-context.js';
import { quotesRefusedKey } from '../../core/work/refusals.js';
import { classify } from '../../core/work/verdicts.js';
import { failingJob, routines } from '../../durable/state/routines.js';
import { declareTool } from '../../durable/warnings.js';
import { ConfigError, LeaseLostError, OnceFailedError, ValidationError } from '../../errors.js';
import { currentFacts, homeOf, unlessRecorded } from '../../runs/implicit-steps.js';
import { checkOnce } from '../../runs/owners.js';
import { currentRun, followsUse, type Run, usedRun } from '../../runs/run.js';
import type { Begun, CallHooks, Stage } from '../calls/hooks.js';
import { checkFunction, keyArguments, splitSignal, wrap } from '../calls/wrapper.js';
import { boundTo, type ContextData, contextData, define, isSecondClosure, usesThis } from './call-keys.js';

// A key that was stored at feature level 1 has a failure in place of each release. Its last error then says how many
// failures do not count.
const UNSTARTED = / \[attempts that never started: (\d{1,7})\]$/;
const ATTEMPTS_MAX = 1_000_000;
// The start of a function's source: `x =>`, or a parameter list with one name or one flat pattern.
const ONE_PARAMETER = /^(async\s+)?[\w$]+\s*=>|^[^(]*\(\s*([\w$]+|\{[^{}]*\}|\[[^[\]]*\])\s*,?\s*\)/;
const ARGUMENTS_OBJECT = /(?<![\w$?]\.)\barguments\b/;

export interface OnceOptions<This = unknown, Args extends unknown[] = unknown[]> extends Abortable {
  /** The name of the work. Functions with the same name share results, in any process and language. */
  name: string;
  /** Returns a string of 1 to 255 characters that identifies the call in place of the arguments. */
  key?: ((this: This, ...args: Args) => string) | undefined;
  /**
   * The number of failures after which the call fails permanently, from 1 to 100. Defaults to 3. In a queue handler, the
   * default is no limit, so that the job's attempts apply.
   */
  attempts?: number | undefined;
  /**
   * How soon another process takes over if this one dies, from 5 seconds to 10 minutes. By default, it is
   * 30 seconds, or two minutes while the cluster is slow.
   */
  lease?: Duration | undefined;
  /** How long a result or final failure is reused after it was recorded, up to 365 days. */
  ttl?: Duration | undefined;
}

/** A function that `once` has wrapped. */
export interface OnceFunction<This = unknown, Args extends unknown[] = unknown[], R = unknown> {
  (this: This, ...args: Args): Promise<R>;

  /**
   * Deletes the result or failure for these arguments, so that the next call runs the function again.
   *
   * If such a call is running, this waits for it to end. If `key` uses `this`, write `fn.forget.call(object, ...args)`.
   *
   * @returns Whether there was anything to delete.
   */
  forget(...args: Args): Promise<boolean>;
}

interface Settings {
  attempts: number;
  leaseSeconds: number | undefined;
  ttlMs: number | undefined;
  /** Whether a request calls it, but the key is in a run that other requests share. */
  shared: boolean;
  /** Aborts when the run of the key ends. */
  runSignal: AbortSignal;
  /** Throws if the key no longer matches the arguments. */
  checkArguments(): void;
  /** Lets a replay get the same result, although it may have expired by then. */
  keep(sent: unknown): void;
}

type Target = Pick<Wire<'OnceAcquireRequest'>, 'scopeId' | 'key'>;

export function once(home: Run, fn: AnyFunction, options: OnceOptions<never, never>): AnyFunction {
  checkFunction(fn, 'once');
  if (options?.name === undefined) {
    throw new ConfigError("once: name is required, because minifiers rename functions; pass { name: 'research' }");
  }
  const { name, key } = checkOptions(options, ['name', 'key', 'attempts', 'lease', 'ttl', 'signal'], 'once');
  checkName(name, 'name');
  checkCallback(key, 'key');
  if (key !== undefined && name.includes(':')) {
    throw new ConfigError(`once: with key, the name '${name}' must not contain a colon, which separates the two`);
  }
  declareTool(name);
  const ownAttempts = options.attempts == null ? undefined : checkAttempts(options.attempts);
  const settings = { leaseSeconds: leaseSeconds(options.lease), ttlMs: ttlMs(options.ttl) };
  const adapt = (args: unknown[]): unknown[] => {
    if (key !== undefined || !isArrayCallback(args)) return args;
    if (takesOneArgument(unwrap(fn))) return args.slice(0, 1);
    const warning =
      `once '${name}' was called with an item, its index and its array, which are all part of the key. ` +
      'If array.map passed them, write map((item) => fn(item)) instead.';
    home.space.session.warnOnce(warning);
    return args;
  };
  const definition = key ? undefined : define(fn);
  // A job that has begun with keys of arguments alone keeps them, or it would repeat its work.
  const coversMore = (): boolean => key === undefined && !currentJob()?.origin.keysOnceByArguments;
  const dataOf = (args: unknown[]): ContextData | undefined => (coversMore() ? contextData(args) : undefined);
  const identify = (receiver: unknown, args: unknown[], data: ContextData | undefined): string =>
    key ? checkKey(Reflect.apply(key, receiver, args)) : hashArguments([...keyArguments(args), data?.plain]);
  const isMethod = usesThis(fn);
  const checkCoverage = async (
    run: Run,
    receiver: unknown,
    { opaque }: ContextData,
    signal: AbortSignal | undefined,
  ): Promise<void> => {
    const { id, key: runKey } = await run.info(signal);
    if (runKey != null) return;
    if (opaque !== undefined) throw refusal(name, `its context has ${opaque}, which its key cannot cover`);
    if (isSecondClosure(run.space.session, id, name, definition!)) {
      throw refusal(name, 'its function was created again, and its key cannot cover what each copy captures');
    }
    if (!isMethod || typeof receiver !== 'object' || receiver === null) return;
    if (isSecondClosure(run.space.session, id, `${name} this`, boundTo(definition!, receiver))) {
      throw refusal(name, 'it was called on a second object, and its key cannot cover `this`');
    }
  };
  const wrapper = wrap(home, fn, {
    signal: options.signal,
    adapt,
    decidesOutcome: true,
    busyCall: `once '${name}'`,
    prepare(current, call, receiver, args) {
      checkOnce(home, `once '${name}'`);
      const data = dataOf(args);
      const id = identify(receiver, args, data);
      routines.getStore()?.tools.noteWork(name);
      const checkArguments = (): void => {
        // Otherwise the result for the new arguments would be stored under the key of the old ones.
        if (key !== undefined || identify(receiver, args, data) === id) return;
        throw new ConfigError(`once '${name}': the arguments changed before the function started; pass a copy`);
      };
      const attempts = ownAttempts ?? (currentJob() ? ATTEMPTS_MAX : 3);
      const shared = usedRun.getStore() !== undefined && !followsUse(home);
      const run = homeOf(current, 'once', `${name}:${id}`);
      const facts = currentFacts();
      const fact = facts?.match(run.path, 'once', `${name}:${id}`);
      const keep = (sent: unknown): void => facts?.keep(fact!.call, sent);
      const callIn = async (scopeId: string, space: Space, signal: AbortSignal | undefined): Promise<OnceCall> => {
        if (data !== undefined) await checkCoverage(run, receiver, data, signal);
        return new OnceCall(
          space,
          call,
          { scopeId, key: `${name}:${id}` },
          { ...settings, attempts, shared, runSignal: run.signal, checkArguments, keep },
        );
      };
      const recorded = fact?.text;
      return {
        isRecorded: recorded !== undefined,
        async begin(signal) {
          if (recorded !== undefined) return restore(run.space, parse(recorded), call, run.signal);
          return (await callIn((await run.join(signal)).id, run.space.pin(), signal)).begin(signal);
        },
        stage: async ({ space, scopeId, signal }) =>
          run === current ? (await callIn(scopeId, space, signal)).stage(signal) : undefined,
      };
    },
  });
  return Object.assign(wrapper, {
    async forget(this: unknown, ...args: unknown[]): Promise<boolean> {
      const id = identify(this === wrapper ? undefined : this, adapt(args), dataOf(args));
      const run = homeOf(currentRun(home), 'once', `${name}:${id}`);
      const signals = [options.signal, splitSignal(args).signal];
      return unlessRecorded(run, ['forget', `${name}:${id}`], () =>
        withController(signals, ({ signal }) => forget(run, `${name}:${id}`, signal, signals.some(isOwnSignal))),
      );
    },
  });
}

/** Returns the error of a call whose key may lack its customer. It fails the caller's job at once. */
function refusal(name: string, cause: string): ConfigError {
  return failingJob(
    `once '${name}' was refused, because ${cause}. One customer could get another's result. Pass key with everything ` +
      'that the result depends on, or give each customer a run with a key.',
  );
}

async function forget(run: Run, key: string, signal: AbortSignal, abortable: boolean): Promise<boolean> {
  const space = run.space.pin();
  const target = { scopeId: (await run.join(signal)).id, key };
  for (;;) {
    const { state } = await space.call('POST /once/forget', { body: target, signal });
    if (state !== 'HELD') return state === 'FORGOTTEN';
    await waitWhileHeld(space, target, signal, abortable);
  }
}

/** Returns the state of a key once nobody holds it. With `includeExpired`, that is its outcome however short the TTL. */
function waitWhileHeld(
  space: Space,
  { scopeId, key, includeExpired }: Target & { includeExpired?: true | undefined },
  signal: AbortSignal | undefined,
  abortable: boolean,
): Promise<Wire<'OnceView'>> {
  return waiting(space, { target: () => ({ scopeId, onceKey: key }), signal, abortable }, (signal) => {
    const poll: Poll<Wire<'OnceView'>> = (waitMs, options) =>
      space.call('GET /once', { query: { scopeId, key, waitMs, includeExpired }, ...options });
    return pollWhile(space, poll, ({ state }) => state === 'HELD', { signal });
  });
}

/** Recognizes `array.map(wrapper)`, whose index and array would otherwise become part of the key. */
function isArrayCallback(args: unknown[]): boolean {
  const [item, index, array] = args;
  return args.length === 3 && typeof index === 'number' && Array.isArray(array) && Object.is(array[index], item);
}

/** Returns whether a function cannot see a second argument. `fn.length` omits optional and rest parameters. */
function takesOneArgument(fn: AnyFunction): boolean {
  const source = Function.prototype.toString.call(fn);
  return ONE_PARAMETER.test(source) && !ARGUMENTS_OBJECT.test(source);
}

/** Returns a result that is in the form in which the cluster stores it. */
async function restore(space: Space, sent: unknown, call: CallTracker, runSignal: AbortSignal): Promise<Begun> {
  if (!isReference(sent)) return { stored: unescaped(sent) };
  return { stored: await useStore(call, runSignal, (wait) => unpack(space, sent, wait)) };
}

/** Waits through an outage of the payload store, until the call is told to end. */
function useStore<T>(call: CallTracker, runSignal: AbortSignal, request: (wait: StoreWait) => Promise<T>): Promise<T> {
  if (call.finishedRun || isChecking()) return request({});
  const sources = [...call.cancellations, runSignal, currentJob()?.signal];
  return withController(sources, ({ signal }) => request({ signal, waitsOutOutage: true }));
}

/** Acquires the key or fetches its stored result before one call, and records the outcome after it. */
class OnceCall {
  readonly #space: Space;
  readonly #call: CallTracker;
  readonly #target: Target;
  readonly #settings: Settings;
  readonly #failsAtCap = currentJob()?.failsAtCap;
  #unstarted = 0;

  constructor(space: Space, call: CallTracker, target: Target, settings: Settings) {
    this.#space = space;
    this.#call = call;
    this.#target = target;
    this.#settings = settings;
  }

  /** `known` is the response to a first attempt that did not acquire the key. */
  async begin(signal: AbortSignal | undefined, known?: Wire<'OnceAcquired'>): Promise<Begun> {
    const space = this.#space;
    const awaited = { ...this.#target, includeExpired: this.#settings.ttlMs !== undefined || undefined };
    if (isChecking()) known = await this.#stored(signal);
    else await space.connection.leases.ready(signal);
    for (; ; known = undefined) {
      const acquired = known ?? (await this.#acquire(signal));
      if (!('state' in acquired)) return this.#checked(acquired);
      if (acquired.state === 'FAILED' && (await this.#reopen(signal))) continue;
      const found =
        acquired.state === 'HELD' ? await waitWhileHeld(space, awaited, signal, this.#call.abortable) : acquired;
      if (found.state === 'DONE') {
        const begun = await restore(space, found.result, this.#call, this.#settings.runSignal);
        this.#settings.keep(found.result);
        return begun;
      }
      if (found.state === 'FAILED') {
        const { message, unstarted } = lastError(found);
        throw new OnceFailedError(message, found.attempts - unstarted);
      }
    }
  }

  async #stored(signal: AbortSignal | undefined): Promise<Wire<'OnceAcquired'>> {
    const found = await this.#space.call('GET /once', { query: this.#target, signal });
    if (found.state !== 'DONE' && found.state !== 'FAILED')
      refuseInCheck(`needs a new result of once '${this.#target.key.split(':')[0]}'`);
    return found as Wire<'OnceAcquired'>;
  }

  stage(signal: AbortSignal | undefined): Stage {
    const { leaseSeconds, ttlMs } = this.#settings;
    return {
      request: { once: { key: this.#target.key, leaseSeconds, ttlMs, ...onceOwner(this.#space) } },
      adopt: async ({ once }, sentAt) => this.#checked(await this.#adopt(once!, sentAt, signal)),
      undo: ({ once }) => this.#release(once!.token!),
      resume: (found) => this.begin(signal, found),
    };
  }

  async #checked(hooks: CallHooks): Promise<CallHooks> {
    try {
      this.#settings.checkArguments();
      return hooks;
    } catch (error) {
      await hooks.fail?.(error, ALONE);
      throw error;
    }
  }

  /** Forgets a failed key for a retried job, which would only get the failure again. Returns whether to acquire it. */
  async #reopen(signal: AbortSignal | undefined): Promise<boolean> {
    const job = currentJob();
    const key = JSON.stringify(this.#target);
    if (job === undefined || job.reopened.has(key)) return false;
    const failedBefore = job.retriedAt;
    const { retryOf, attempt } = job.delivery.message;
    // Without the time, only the first attempt knows that the failure is older than the retry.
    if (failedBefore === undefined && (retryOf === undefined || attempt > 1)) return false;
    await this.#space.call('POST /once/forget', { body: { ...this.#target, failedOnly: true, failedBefore }, signal });
    job.reopened.add(key);
    return true;
  }

  /** Returns the hooks, or the state of a key that was not acquired. A key whose caller is gone is released. */
  async #acquire(signal: AbortSignal | undefined): Promise<CallHooks | Wire<'OnceAcquired'>> {
    signal?.throwIfAborted();
    const [space, target, { leaseSeconds, ttlMs }] = [this.#space, this.#target, this.#settings];
    const request = {
      body: { ...target, ...space.identity, ...onceOwner(space), leaseSeconds, ttlMs },
      idempotencyKey: space.newKey(),
    };
    const { body, sentAt } = await space
      .request('POST /once/acquire', { ...request, signal })
      .catch((error: unknown) => {
        if (mayHaveApplied(error, signal) && space.isInDoubt(request.idempotencyKey)) {
          space.session.background.spawn(async () => this.#abandon(await space.call('POST /once/acquire', request)));
        }
        throw error;
      });
    if (body.state !== 'ACQUIRED') return body;
    space.acknowledge(request.idempotencyKey);
    try {
      return await this.#adopt(body, sentAt, signal);
    } catch (error) {
      // The lease expired before its response was read, and another caller may hold the key.
      if (error instanceof LeaseLostError && !signal?.aborted) return this.#acquire(signal);
      throw error;
    }
  }

  /** Starts renewing the lease of an acquired key. If that fails, the key is released unless the lease has expired. */
  async #adopt(body: Wire<'OnceAcquired'>, sentAt: Instant, signal: AbortSignal | undefined): Promise<CallHooks> {
    const [space, target, seconds] = [this.#space, this.#target, this.#settings.leaseSeconds];
    try {
      await this.#countUnstarted(body, signal);
      const token = body.token!;
      this.#call.once = { key: target.key, workId: body.workId! };
      const lease = await space.track(
        {
          label: `once '${target.key}'`,
          identity: token,
          proof: { token, onceKey: target.key },
          spaceId: space.id,
          renewal: operation('POST /once/renew', { body: { ...target, token } }),
          seconds,
          sentAt,
          expiresAt: body.leaseExpiresAt!,
          automatic: true,
          graceMs: callGraceMs(space),
        },
        signal,
      );
      return {
        lease,
        key: target.key,
        shares: true,
        attempt: body.attempts - this.#unstarted + 1,
        end: (value, ending) => this.#complete(lease, token, value, ending.sender()),
        fail: (error, ending) => this.#fail(lease, token, error, ending.sender()),
      };
    } catch (error) {
      const expired = error instanceof LeaseLostError && !signal?.aborted;
      if (!expired) space.session.background.spawn(() => this.#abandon(body));
      throw error;
    }
  }

  async #abandon(body: Wire<'OnceAcquired'>): Promise<void> {
    if (body.state === 'ACQUIRED') await this.#release(body.token!);
  }

  /** See `UNSTARTED`. */
  async #countUnstarted({ attempts }: Wire<'OnceAcquired'>, signal?: AbortSignal): Promise<void> {
    if (attempts === 0) return;
    this.#unstarted = lastError(await this.#space.call('GET /once', { query: this.#target, signal })).unstarted;
  }

  /** Stores the result, and returns it as all other callers get it. See `Lease.record` for outages. */
  async #complete(lease: Lease, token: string, value: unknown, send: SendEnd): Promise<unknown> {
    const idempotencyKey = this.#space.newKey();
    try {
      const { data: result, sent } = pack(this.#space, value, 'result');
      if (this.#followsARefusal(result)) {
        this.#space.session.warnOnce(
          `once '${this.#target.key.split(':')[0]}' caught a budget's refusal, so its result is not stored, and the next ` +
            'call runs it again. Let the error pass through the function.',
        );
        lease.end();
        await this.#release(token, send);
        return result;
      }
      if (needsUpload(sent)) {
        const write = (wait: StoreWait): Promise<unknown> => upload(this.#space, sent, wait);
        await useStore(this.#call, this.#settings.runSignal, write).catch(async (error: unknown) => {
          lease.end();
          await this.#release(token, send);
          throw error;
        });
      }
      const body = { ...this.#target, token, result: sent };
      await lease.record(() => send(this.#space, 'completeOnce', { body, idempotencyKey }));
      this.#space.acknowledge(idempotencyKey);
      this.#settings.keep(sent);
      return result;
    } catch (error) {
      if (error instanceof ConfigError || error instanceof ValidationError) {
        this.#call.unstorable = true;
        await this.#fail(lease, token, error, send);
      }
      throw error;
    } finally {
      lease.end();
    }
  }

  /** Returns whether the result must not reach other callers, or this caller's retry after a top-up. */
  #followsARefusal(result: unknown): boolean {
    const { refusals } = this.#call;
    return Boolean((refusals?.cap && this.#failsAtCap) || refusals?.quotedIn(result)) || this.#isPrivate(result);
  }

  /** Returns whether storing a result or an error could show one customer's refusal to another. */
  #isPrivate(data: unknown): boolean {
    const { refusals } = this.#call;
    if (this.#settings.shared && (quotesRefusedKey(data) || refusals?.isSplitBudgetNamedIn(data))) return true;
    return Boolean(refusals?.quotedIn(data)?.key);
  }

  async #fail(lease: Lease, token: string, error: unknown, send: SendEnd): Promise<void> {
    if (lease.isLost) return;
    const { started, unstorable, cancelled } = this.#call;
    const { once: verdict, blamed } = classify(error, {
      unstarted: !started,
      unstorable,
      shared: this.#settings.shared,
    });
    if (cancelled || verdict === 'release' || this.#isPrivate(describeError(blamed))) {
      lease.end();
      return this.#release(token, send);
    }
    lease.end();
    const attempts = verdict === 'fail' ? 1 : this.#settings.attempts;
    const failed = await this.#sendFailure(token, blamed, attempts, send).catch((failure: unknown) => {
      const warning = `failed to record the failure of ${lease.label}, so its lease will expire`;
      this.#space.session.warn(`${warning}: ${describeError(failure)}`);
    });
    if (failed?.state === 'FAILED' && !unstorable && !(error instanceof ConfigError)) {
      throw new OnceFailedError(describeError(blamed), failed.attempts - this.#unstarted, { cause: error });
    }
  }

  /** Hands the key to the next caller immediately, without using an attempt. */
  #release(token: string, send = sendAlone): Promise<void> {
    const failure = `failed to release once '${this.#target.key}', so its lease will expire`;
    const body = { ...this.#target, token };
    return sendWithRetries(this.#space, failure, () => ignoreLoss(send(this.#space, 'releaseOnce', { body })));
  }

  #sendFailure(token: string, error: unknown, attempts: number, send: SendEnd): Promise<Wire<'OnceTried'>> {
    const unstarted = this.#unstarted;
    const note = unstarted > 0 ? ` [attempts that never started: ${unstarted}]` : '';
    const maxAttempts = Math.min(attempts + unstarted, ATTEMPTS_MAX);
    return send(this.#space, 'failOnce', {
      body: { ...this.#target, token, error: describeError(error) + note, maxAttempts },
    });
  }
}

/** Returns a key's last error, and how many of its attempts never started. */
function lastError({ lastError = '', attempts }: { lastError?: string; attempts: number }): {
  message: string;
  unstarted: number;
} {
  const note = UNSTARTED.exec(lastError);
  return { message: lastError.slice(0, note?.index), unstarted: Math.min(Number(note?.[1] ?? 0), attempts) };
}
