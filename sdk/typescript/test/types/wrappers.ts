// Each constant is exported, because the consumer's declaration files must be able to name its type.

import runstate, { budget, limit, type NotStorable, once, type OnceFunction, slots } from 'runstate-cluster-sdk';
import { typeOf } from './assertions.js';

export interface Report {
  company: string;
  usd: number;
}
declare function lookUp(company: string, depth?: number, ...tags: string[]): Promise<Report>;
type LookUp = typeof lookUp;

// Parameters and results pass through each wrapper, on a client and as a named export.
export const wrapped = [
  once(lookUp, { name: 'research' }),
  limit('search', lookUp),
  slots('browser', lookUp, { max: 5 }),
  budget('llm', lookUp, { reserve: '0.40' }),
  runstate.once(lookUp, { name: 'research' }),
  runstate.run('nightly').limit('search', lookUp, { max: 60, per: 'minute', mode: 'SLIDING' }),
  runstate.child().slots('browser', lookUp),
  runstate.budget('llm', lookUp, { reserve: 1n, limit: 50 }),
];
typeOf(wrapped).is<((this: unknown, company: string, depth?: number, ...tags: string[]) => Promise<Report>)[]>();

// Callbacks are inferred through a stack that is nested inline, and may take fewer parameters.
export const research = once(
  limit(
    'search',
    slots(
      'browser',
      budget('llm', lookUp, {
        reserve: (company, depth) => (typeOf(company).is<string>(), (depth ?? 1) * 0.4),
        cost: async (report) => (typeOf(report).is<Report>(), report.usd),
      }),
      { units: () => 2 },
    ),
    { units: (_, depth, ...tags) => (typeOf(depth).is<number | undefined>(), tags.length) },
  ),
  { name: 'research', key: (company) => (typeOf(company).is<string>(), company) },
);
typeOf([] as unknown as Parameters<typeof research>).is<Parameters<LookUp>>();
typeOf(research('acme')).is<Promise<Report>>();
typeOf(research.forget('acme', 2)).is<Promise<boolean>>();
typeOf(once(research, { name: 'again' }).forget('acme')).is<Promise<boolean>>();
// @ts-expect-error: forget takes the arguments of the call
research.forget(7);
// @ts-expect-error: the company is required
research();
// @ts-expect-error: the depth is a number
research('acme', 'deep');

// So are those of inline functions, including synchronous ones and parameters with defaults.
export const measure = once(
  budget('llm', (text: string, factor = 2) => ({ tokens: text.length * factor }), {
    reserve: (text) => text.length,
    cost: (result) => (typeOf(result).is<{ tokens: number }>(), result.tokens),
  }),
  { name: 'measure', key: (text) => text },
);
typeOf(measure).is<OnceFunction<unknown, [text: string, factor?: number], { tokens: number }>>();
typeOf(once((depth = 2) => depth, { name: 'depth' })(3)).is<Promise<number>>();
typeOf(limit('search', (depth = 2) => depth)(3)).is<Promise<number>>();
typeOf(slots('browser', (depth = 2) => depth)(3)).is<Promise<number>>();

// Generic functions stay generic.
declare function firstOf<T>(items: T[]): Promise<T>;
export const limitedFirst = limit('search', slots('browser', budget('llm', firstOf, { reserve: 1 })));
export const sharedFirst = once(firstOf, { name: 'first' });
typeOf(limitedFirst([1])).is<Promise<number>>();
typeOf(sharedFirst(['acme'])).is<Promise<string>>();

// `this` passes through to the function and the callbacks.
interface Agent {
  model: string;
}
declare function ask(this: Agent, prompt: string): string;
export const agent = {
  model: 'small',
  ask: once(limit('llm', ask), {
    name: 'ask',
    key(prompt) {
      typeOf(this).is<Agent>();
      return `${this.model}:${prompt}`;
    },
  }),
};
typeOf(agent.ask('why?')).is<Promise<string>>();
// @ts-expect-error: the receiver is not an Agent
agent.ask.call({}, 'why?');

// A stored `undefined` is `null`. `void` stays, so that the wrapper can replace its function.
declare function find(company: string): Promise<Report | undefined>;
typeOf(once(find, { name: 'find' })('acme')).is<Promise<Report | null>>();
typeOf(limit('search', find)('acme')).is<Promise<Report | undefined>>();
typeOf(once(() => undefined, { name: 'nothing' })()).is<Promise<null>>();
typeOf(once(async () => {}, { name: 'migrate' })()).is<Promise<void>>();
typeOf(once((): unknown => 1, { name: 'anything' })()).is<Promise<unknown>>();
declare function notify(company: string): Promise<Report | void>;
typeOf(once(notify, { name: 'notify' })('acme')).is<Promise<Report | void>>();

// A small bigint comes back as a number, and a part without a JSON form cannot be used.
declare function stored<T>(): T;
const resultOf = <T>() => once(() => stored<T>(), { name: 'stored' })();
typeOf(once(() => 5n, { name: 'five' })()).is<Promise<number | bigint>>();
typeOf((await resultOf<{ rows: { id: bigint }[] }>()).rows[0]!.id).is<number | bigint>();
typeOf(await resultOf<[string, bigint]>()).is<[string, number | bigint]>();
typeOf((await resultOf<{ at: Date; tags: string[] }>()).at).is<NotStorable>();
type Json = string | number | null | Json[] | { [name: string]: Json };
interface Tree {
  id: string & { brand: 'id' };
  children: readonly Tree[];
  extra?: Json;
}
typeOf(await resultOf<Tree>()).is<Tree>();
typeOf(await resultOf<Json>()).is<Json>();
typeOf(await resultOf<Record<string, unknown>>()).is<Record<string, unknown>>();
typeOf(await once(() => JSON.parse('1'), { name: 'untyped' })()).is<ReturnType<typeof JSON.parse>>();

// A step keeps the built-in types.
const stepResult = <T>() => runstate.step(() => stored<T>(), { name: 'stored' })();
interface Row {
  id: bigint;
  at: Date | undefined;
  files: ReadonlyMap<URL, Buffer[]>;
  tags: Set<string>;
  vector: Float32Array;
  checks: PromiseSettledResult<Error>[];
  tree: Tree;
}
typeOf(await stepResult<Row | undefined>()).is<Row | undefined>();
typeOf(await stepResult<Json>()).is<Json>();
typeOf(await stepResult<unknown>()).is<unknown>();
typeOf(runstate.step(async () => {}, { name: 'migrate' })()).is<Promise<void>>();
typeOf((await stepResult<Map<string, { save(): void }>>()).get('a')!.save).is<NotStorable>();

// Options may be undefined.
once(lookUp, { name: 'research', key: undefined, attempts: undefined, lease: undefined, signal: undefined });
limit('search', lookUp, { max: undefined, per: undefined, units: undefined, timeout: undefined });
slots('browser', lookUp, undefined);
budget('llm', lookUp, { reserve: 1, cost: undefined, limit: undefined });

// @ts-expect-error: once needs a name
once(lookUp, {});
// @ts-expect-error: a key is a string
once(lookUp, { name: 'research', key: (_, depth) => depth });
// @ts-expect-error: a callback cannot change the parameter types
limit('search', lookUp, { units: (company: number) => company });
// @ts-expect-error: the option is called max
slots('browser', lookUp, { capacity: 5 });
// @ts-expect-error: budget needs a reservation
budget('llm', lookUp, { limit: 50 });
// @ts-expect-error: a cost is an amount
budget('llm', lookUp, { reserve: 1, cost: (report) => report });

// `key` gets the arguments, and `cost` the result.
export const keyed = limit('tokens', lookUp, { key: (company) => company, cost: (report) => report.usd });
// @ts-expect-error: a key that may be missing would select the shared limit
slots('browser', lookUp, { key: (_, depth) => depth });

// Temporal's types are durations, times and results of steps.
limit('search', lookUp, { per: stored<Temporal.Duration>(), timeout: stored<Temporal.Duration>() });
void runstate.sleep('launch', { until: stored<Temporal.Instant | Temporal.ZonedDateTime>() });
typeOf(await stepResult<{ due: Temporal.PlainDate }>()).is<{ due: Temporal.PlainDate }>();
typeOf((await resultOf<{ due: Temporal.PlainDate }>()).due).is<NotStorable>();
// @ts-expect-error: it has no time zone
void runstate.sleep('launch', { until: stored<Temporal.PlainDateTime>() });
