/** The queues that have a handler, and what a new definition of one changes for the workers that are running. */

import { isDeepStrictEqual } from 'node:util';
import { isList, show } from '../config/arguments.js';
import type { Session } from '../core/session/session.js';
import { failingJob } from '../durable/state/routines.js';
import { ConfigError } from '../errors.js';
import { define, type Definition } from '../limits/once/call-keys.js';
import { definitionOf, type Queue, type QueueDefinition } from './queue.js';
import type { Address } from './sending.js';

const withHandlers = new WeakMap<Session, QueueDefinition[]>();
/** Where each handler was defined, until a worker that serves it has stopped. */
const origins = new WeakMap<QueueDefinition, Definition>();
const running = new Set<ServedQueue>();

/** What the workers of every copy of this module poll. Other releases read this map too, so keep its form. */
const polled = ((globalThis as Record<symbol, unknown>)[Symbol.for('runstate.polled')] ??= new Map()) as Map<
  object,
  string
>;

/** Returns the newest definition of each queue that has a handler, through a client and its views. */
function registered(session: Session): QueueDefinition[] {
  return withHandlers.get(session) ?? [];
}

/** Makes a queue's handler, if it has one, known to `serve`, and returns the queue. Throws `ConfigError` for a second one. */
export function register(queue: Queue): Queue {
  const definition = definitionOf(queue)!;
  const { run, name, handler } = definition;
  if (handler === undefined) return queue;
  const { session } = run.space;
  const isSame = (other: QueueDefinition): boolean => other.run === run && other.name === name;
  const replaced = registered(session).find(isSame);
  const earlier = replaced && origins.get(replaced);
  const origin = define(handler);
  if (earlier && replaced.handler !== handler && !isReload(earlier, origin)) {
    throw failingJob(
      `queue '${name}' already has a handler, whose jobs this one would take. Give each handler its own queue name.`,
    );
  }
  if (!definition.hookOf) origins.set(definition, origin); // a hook follows the definition of its queue
  withHandlers.set(session, [...registered(session).filter((other) => other !== replaced), definition]);
  for (const worker of [...running].filter(({ current }) => isSame(current))) {
    const warning = worker.redefine(definition);
    if (warning !== undefined) session.warnOnce(`queue '${name}' was defined again ${warning}`);
  }
  return queue;
}

/** Returns whether a definition comes from an earlier one's script that was evaluated again, with or without an edit. */
function isReload(earlier: Definition, later: Definition): boolean {
  const isDevelopment = process.env.NODE_ENV === 'development'; // whose server can run a script again without loading it
  const isSameSource = earlier.source === later.source; // a bundler can copy a module into several scripts
  if (earlier.scriptId === later.scriptId) return isDevelopment && isSameSource;
  return isDevelopment || isSameSource || earlier.script === later.script;
}

/** One queue of a running worker. */
export class ServedQueue {
  /** The definition that the next attempt uses. */
  current: QueueDefinition;

  /**
   * @param first The definition that the worker polls with.
   * @param follows Whether later definitions replace it.
   * @param concurrency The value that `serve` was given, if any.
   */
  constructor(
    readonly first: QueueDefinition,
    private readonly follows: boolean,
    private readonly concurrency: number | undefined,
  ) {
    this.current = first;
  }

  /** Counts as running until `work` has ended. */
  async during(work: () => Promise<void>): Promise<void> {
    running.add(this);
    try {
      await work();
    } finally {
      running.delete(this);
      origins.delete(this.current); // another handler may follow, as in the next test of a suite
      polled.delete(this);
    }
  }

  /** Adopts what it can of a new definition. Returns the end of a warning about the rest. */
  redefine(definition: QueueDefinition): string | undefined {
    const [before, after] = [this.first.pollSettings, definition.pollSettings];
    const changed = Object.keys(before)
      .filter((option) => !isDeepStrictEqual(before[option], after[option]))
      .filter((option) => option !== 'concurrency' || this.concurrency === undefined);
    if (!this.follows) {
      if (definition.handler === this.first.handler && changed.length === 0) return undefined;
      return 'while a worker that was started with queues is running, which keeps the earlier handler. Restart the worker.';
    }
    // The poll decides whether a job comes with its history.
    if (changed.includes('durable')) {
      return 'with a change to durable, so the running worker keeps the earlier handler. Restart the worker.';
    }
    this.current = definition;
    if (changed.length === 0) return undefined;
    return `with a change to ${changed.join(' and ')}, which the running worker cannot adopt. Restart the worker.`;
  }

  /** Warns if another copy of the SDK in this process polls the same address. Its handlers are out of reach. */
  notePoll({ scopeId, mailboxId }: Address): void {
    const { name, run } = this.first;
    const place = JSON.stringify([run.space.connection.config.transport.endpoints, run.space.id, scopeId, mailboxId]);
    if (polled.get(this) === place) return;
    polled.set(this, place);
    if (![...polled].some(([worker, other]) => other === place && !(worker instanceof ServedQueue))) return;
    run.space.session.warnOnce(
      `queue '${name}' is also served by an earlier copy of the SDK in this process, as after a reload in a ` +
        'development server, so its earlier handler still gets jobs. Run the worker as its own process.',
    );
  }
}

/** Returns the queues whose handlers will run: the given ones, or else all that have one. Throws `ConfigError`. */
export function chooseQueues(session: Session, given: Iterable<object> | undefined, verb: string): QueueDefinition[] {
  if (given !== undefined && !isList(given)) {
    throw new ConfigError(`${verb}: queues must be an array, such as [review], not ${show(given)}`);
  }
  const withHandler = (queue: object): QueueDefinition => {
    const definition = definitionOf(queue);
    if (definition?.handler !== undefined) return definition;
    throw new ConfigError(`${verb}: ${show(queue)} has no handler; queues takes the results of queue('name', handler)`);
  };
  const queues = given === undefined ? registered(session) : [...given].map(withHandler);
  if (queues.length > 0)
    return [...queues, ...queues.flatMap(({ hook }) => (hook && !queues.includes(hook) ? hook : []))];
  throw new ConfigError(`${verb}: no queue has a handler; define one with queue('name', handler)`);
}
