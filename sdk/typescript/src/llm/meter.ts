/** `Meter`, which shares an LLM provider's limits and a dollar budget among workers. */

import { defaultClient, Runstate } from '../client.js';
import {
  checkCallback,
  checkCount,
  checkName,
  checkOptions,
  checkWork,
  type Duration,
  show,
  timeoutMs,
} from '../config/arguments.js';
import { isPlainObject } from '../core/runtime/json.js';
import type { Amount } from '../core/runtime/money.js';
import { currentJob } from '../core/work/job-context.js';
import { interruptible } from '../core/work/regions.js';
import { ConfigError, RunstateError, StoppedError } from '../errors.js';
import { Accountant } from './accounts/accounting.js';
import { LIMIT_OPTIONS, Limits, type MeterBudget, type MeterLimits } from './accounts/limits.js';
import { defaultTimeoutMs, type FetchSettings, meteredFetch } from './adapters/exchanges.js';
import { instrument, uninstrument } from './adapters/instrument.js';
import { hookLangChain } from './adapters/langchain.js';
import { type MeteredCall, type MeteredCallOptions, runMetered } from './calls.js';
import { forwardingFetch, type ProviderUrls, withEndpoint } from './endpoint.js';
import type { TokenEstimate } from './estimates.js';
import { sendingFor } from './nesting.js';
import { Prices, type PricesEntry } from './prices.js';
import { unsent } from './refusals.js';

const OPTIONS = [
  'budgets',
  'reserve',
  'stoppedStreams',
  'models',
  'prices',
  'provider',
  'estimate',
  'refund',
  'streamUsage',
  'unmetered',
  'timeout',
  'fetch',
  'runstate',
] as const;

export interface MeterOptions extends MeterLimits {
  /**
   * Further budgets in dollars, by name, such as `{ 'per-request': { limit: '0.50', per: 'run' } }`. A call reserves from
   * all of its budgets, at most four, or from none. `{}` uses a budget that must exist. Empty `budgets`,
   * with no other budget, make a meter that charges nothing, even to a budget of its name.
   */
  budgets?: Readonly<Record<string, Amount | MeterBudget>> | undefined;
  /**
   * `'strict'`, the default, reserves the worst-case price of a call. `'estimate'` reserves the price of its expected
   * tokens, so the calls in progress can exceed a budget.
   */
  reserve?: 'strict' | 'estimate' | undefined;
  /**
   * What a stream that ends early is charged. `'estimate'`, the default, charges its input and the larger of the output
   * seen and a typical output, which can be less than the bill. `'reservation'` charges all that the call reserved.
   */
  stoppedStreams?: 'estimate' | 'reservation' | undefined;
  /** Further limits for each model, as requests name it. An entry here or in `prices` covers dated snapshots too. */
  models?: Readonly<Record<string, MeterLimits>> | undefined;
  /** Prices by model. Other models are priced by `@pydantic/genai-prices`, if that is installed. */
  prices?: Readonly<Record<string, PricesEntry>> | undefined;
  /** The genai-prices ID of the provider, such as `'groq'`. By default, the URL selects it, or it is guessed. */
  provider?: string | undefined;
  /** Computes the tokens to take from the quotas, and for `reserve: 'estimate'`, given the request's JSON body. */
  estimate?: ((body: Record<string, unknown>) => TokenEstimate) | undefined;
  /** Whether unused tokens return to the quotas. Pass false if the provider counts `max_tokens`. */
  refund?: boolean | undefined;
  /**
   * Whether to add `stream_options.include_usage` to chat streams. If the server rejects it, the meter sends the original
   * request too. Pass false to send only that.
   */
  streamUsage?: boolean | undefined;
  /**
   * What happens to a request that the meter cannot account for. By default, a meter with a budget refuses one that is
   * known to be paid and that it cannot charge at all. `'error'` also refuses one to an unknown endpoint, or with a price
   * that it would have to guess. `'warn'` sends all, and logs one warning.
   */
  unmetered?: 'warn' | 'error' | undefined;
  /**
   * The maximum wait for capacity. The provider client's own timeout includes this wait, so keep that longer.
   *
   * Defaults to half of the client's timeout if the request states it, and otherwise to 5 minutes.
   */
  timeout?: Duration | undefined;
  /** The function that sends the requests. Defaults to the global `fetch`, and to `node:http` for an `endpoint`. */
  fetch?: typeof fetch | undefined;
  /** The client whose cluster and run to use. Defaults to the default export, which follows `use`. */
  runstate?: Runstate | undefined;
}

export interface InstrumentOptions {
  /**
   * True refuses every model call that the meter cannot charge, also without a budget and on other servers, until
   * `uninstrument`. False only warns of them.
   */
  strict?: boolean | undefined;
}

/**
 * Shares an LLM provider's limits and a dollar budget among all workers with the same name, also in Python.
 *
 * Each request waits until the limits have room for it, and is charged the usage that the provider reports. A 429
 * pauses the meter's calls to the same host, in all workers. A delay of more than 30 seconds pauses only those with the same
 * model and credential.
 *
 * The cluster never receives prompts or provider keys. Only a durable job stores the responses. Creating a meter sends no
 * request.
 *
 * A meter also applies the limits that the cluster stores under its name, even if its own options omit them.
 *
 * @example
 * const meter = new Meter('openai', { rpm: 500, tpm: 200_000, budget: '5' });
 * meter.instrument();
 */
export class Meter {
  /** The name of the budget, and the prefix of the quotas and the pool, such as `openai:tpm`. */
  readonly name: string;
  /** A metered `fetch`. If a call cannot start, it returns an error response that `refusalOf` recognizes. */
  readonly fetch: typeof fetch;
  readonly #accountant: Accountant;
  readonly #forward: typeof fetch;
  readonly #settings: Omit<FetchSettings, 'send'>;
  readonly #timeoutMs: number | undefined;

  constructor(name: string, options: MeterOptions = {}) {
    this.name = checkName(name, 'Meter');
    checkOptions(options, [...LIMIT_OPTIONS, ...OPTIONS], 'Meter');
    const { provider, estimate, refund = true, streamUsage = true, timeout, runstate = defaultClient } = options;
    if (!(runstate instanceof Runstate))
      throw new ConfigError(`runstate: must be a Runstate client, not ${show(runstate)}`);
    for (const [option, value] of Object.entries({ refund, streamUsage })) {
      if (typeof value !== 'boolean') throw new ConfigError(`${option}: must be true or false, not ${show(value)}`);
    }
    const reserve = checkChoice(options.reserve, ['strict', 'estimate'], 'reserve');
    const stoppedStreams = checkChoice(options.stoppedStreams, ['estimate', 'reservation'], 'stoppedStreams');
    const unmetered =
      options.unmetered === undefined ? undefined : checkChoice(options.unmetered, ['warn', 'error'], 'unmetered');
    if (provider !== undefined) checkName(provider, 'provider');
    checkCallback(estimate, 'estimate');
    checkCallback(options.fetch, 'fetch');
    const run = Runstate.runOf(runstate);
    const limits = new Limits(run.space, name, options, options.models, options.budgets);
    const prices = new Prices(options.prices, provider, name);
    const policy = { refund, reserve, estimateStopped: stoppedStreams === 'estimate' };
    this.#accountant = new Accountant(`meter '${name}'`, run, limits, prices, policy);
    this.#timeoutMs = timeout === undefined ? undefined : timeoutMs(timeout);
    const settings = { estimate, streamUsage, unmetered, timeoutMs: this.#timeoutMs };
    this.fetch = meteredFetch(this.#accountant, { ...settings, send: options.fetch });
    const send = options.fetch ?? forwardingFetch((message) => this.#accountant.warnOnce(message));
    this.#forward = meteredFetch(this.#accountant, { ...settings, send });
    this.#settings = settings;
    hookLangChain();
  }

  /**
   * Meters all calls of this process to some providers through the global `fetch`, and records those of durable jobs.
   *
   * Call it before the providers' clients are created, because many keep the `fetch` that they find. It never changes
   * where a request goes. A call through a meter's `fetch`, `endpoint` or `call` is left to that meter. If a meter of the
   * same name instruments one of the servers, as after a reload, this one takes over all of its servers.
   *
   * If the meter has a budget, a paid call that it sees but cannot charge is refused with `ConfigError`, which fails its
   * job without a retry. Such calls use a WebSocket, axios, node-fetch or the AWS SDK, or an API that the meter does not
   * understand. Without a budget, it warns of them. It cannot see gRPC, other threads or other processes.
   *
   * @param args The base URLs of the providers, and then any options. By default, it covers the known public providers,
   * and the URLs in variables such as OPENAI_BASE_URL. It then warns of a model call to any other server.
   * @throws ConfigError A URL is invalid, or a meter of another name instruments one of the servers.
   *
   * @example
   * new Meter('openai', { rpm: 500, budget: '5' }).instrument();
   */
  instrument(...args: string[] | [...urls: string[], options: InstrumentOptions]): void {
    const last = args.at(-1);
    const hasOptions = isPlainObject(last);
    const { strict } = checkOptions(hasOptions ? last : {}, ['strict'], 'instrument') as InstrumentOptions;
    if (strict !== undefined && typeof strict !== 'boolean')
      throw new ConfigError(`strict: must be true or false, not ${show(strict)}`);
    instrument(this.#accountant, { ...this.#settings, strict }, hasOptions ? args.slice(0, -1) : args);
  }

  /** Undoes every `instrument` of the meters with this name in this process, as at the end of a test. */
  uninstrument(): void {
    uninstrument(this.#accountant);
  }

  /**
   * Meters an agent that builds its own client: calls `fn` with the base URL to give to that agent.
   *
   * The URL is on the loopback interface, and forwards to the provider until `fn` ends. Its calls belong to the current
   * run and job. Once a budget refuses a call, the endpoint refuses all requests.
   *
   * @param providerUrl The base URL that the agent would otherwise use. For several providers, pass an object of such
   * URLs. `fn` then gets an object with the same keys.
   * @throws BudgetExceededError When `fn` has ended, if a budget refused a call. It replaces the result or error of `fn`.
   * So does the error of an ended run or attempt, and any other that refused the last call.
   *
   * @example
   * await meter.endpoint('https://api.anthropic.com', (url) =>
   *   promisify(execFile)('claude', ['-p', task], { env: { ...process.env, ANTHROPIC_BASE_URL: url } }),
   * );
   */
  endpoint<T>(providerUrl: string, fn: (url: string) => T): Promise<Awaited<T>>;
  endpoint<K extends string, T>(
    providerUrl: Readonly<Record<K, string>>,
    fn: (urls: Record<K, string>) => T,
  ): Promise<Awaited<T>>;
  async endpoint<T>(providerUrl: ProviderUrls, fn: (local: never) => T): Promise<Awaited<T>> {
    checkWork(fn, 'meter.endpoint');
    return interruptible(() =>
      withEndpoint(this.#accountant, this.#forward, providerUrl, fn as (local: ProviderUrls) => T),
    );
  }

  /**
   * Meters one call of any provider: waits for capacity, calls `fn`, and charges what that has reported.
   *
   * A function that reports nothing is charged its reservation, even if it throws, because the provider may bill a call
   * that timed out. Only a refusal by another meter makes it free. Read a stream to its end inside the function.
   *
   * In a durable job, it must be inside a step, because a replay would otherwise pay again.
   *
   * @throws BudgetExceededError Too much of the budget is spent.
   * @throws TimeoutError There was no capacity within the meter's `timeout`.
   * @throws ConfigError The meter has a budget, and the model has no price. Or a durable job has no step around the call.
   *
   * @example
   * await meter.call('gemini-2.5-flash', async (call) => call.reportUsage(await generate(prompt)), { inputTokens: 1200 });
   */
  async call<T>(model: string, fn: (call: MeteredCall) => T, options: MeteredCallOptions): Promise<Awaited<T>> {
    checkName(model, 'model');
    checkWork(fn, 'meter.call');
    const { maxOutputTokens, signal } = checkOptions(
      options,
      ['inputTokens', 'maxOutputTokens', 'signal'],
      'meter.call',
    );
    const inputTokens = checkCount(options.inputTokens, 'inputTokens', 0);
    const outputLimit = maxOutputTokens === undefined ? undefined : checkCount(maxOutputTokens, 'maxOutputTokens', 0);
    const demand = { model, inputTokens, inputBound: inputTokens, outputLimit, choices: 1 };
    const admission = { timeoutMs: this.#timeoutMs ?? defaultTimeoutMs(), signal };
    this.#accountant.requireStep('meter.call');
    const markUnsent = (error: unknown): never => {
      const isShared =
        error instanceof StoppedError || [signal, currentJob()?.signal].some((each) => each?.reason === error);
      if (error instanceof RunstateError && !isShared) unsent.add(error);
      throw error;
    };
    return interruptible<Awaited<T>>(async (): Promise<Awaited<T>> => {
      const ticket = await this.#accountant.admit(demand, admission).catch(markUnsent);
      return sendingFor({ accountant: this.#accountant, isInstrumented: false, isBlock: true }, () =>
        runMetered(fn, ticket),
      );
    });
  }
}

/** The first choice is the default. */
function checkChoice<T extends string>(value: T | undefined, choices: readonly [T, T], option: string): T {
  if (value === undefined) return choices[0];
  if (choices.includes(value)) return value;
  throw new ConfigError(`${option}: must be '${choices[0]}' or '${choices[1]}', not ${show(value)}`);
}
