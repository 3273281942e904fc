// What all kinds of node share. It is the TypeScript version of tests/generator/interpreter/nodes.py.

import { AsyncLocalStorage } from 'node:async_hooks';
import { createHash } from 'node:crypto';
import { appendFileSync, existsSync, writeFileSync } from 'node:fs';
import runstate, { NonRetryableError, RetryLater } from 'runstate-cluster-sdk';
import { routines } from '../../dist/durable/state/routines.js';
import { currentJob } from '../../dist/core/work/job-context.js';

export const jobs = new AsyncLocalStorage();

/** The error of a `raise` node, a `flaky-effect` or a notification. */
export class OutageError extends Error {}

/** The queues list it in `nonRetryable`. */
export class ListedError extends OutageError {}

/** Returns the error of a node that fails only once, in a form that the checker recognizes. */
export function passingError(tag) {
  return new OutageError(`the service is down once, for ${tag}`);
}

export function mix(...parts) {
  return createHash('sha256').update(parts.join('|')).digest('hex').slice(0, 8);
}

/** Creates a file, and returns whether it is new. */
export function touch(path) {
  const isNew = !existsSync(path);
  writeFileSync(path, '');
  return isNew;
}

/** One start of an agent's handler. */
export class Job {
  constructor(request, agent, worker, start) {
    this.request = request;
    this.agent = agent;
    this.worker = worker;
    this.start = start;
  }

  call(kind, tag) {
    return { request: this.request, kind, tag, agent: this.agent.id, owner: runstate.context().jobId };
  }

  /** Writes a `traces.Note`. Unlike a call to the provider, that lets no other branch run. */
  note(kind, tag, choice = null) {
    const routine = routines.getStore().number;
    const { taskId: task, attempt } = currentJob().delivery.message;
    const at = (performance.timeOrigin + performance.now()) / 1000; // `Date.now` would give two starts the same time
    const note = {
      ...this.call(kind, tag),
      worker: this.worker,
      start: this.start,
      choice,
      routine,
      task,
      attempt,
      at,
    };
    appendFileSync('notes', `${JSON.stringify(note)}\n`);
  }
}

/** One run of a node. */
export class NodeRun {
  constructor(interpreter, node, value) {
    this.interpreter = interpreter;
    this.job = jobs.getStore();
    this.node = node;
    this.children = node.children;
    this.value = value;
    this.tag = `${node.id}.${value}`;
  }

  runChildren() {
    return this.interpreter.runEach(this.children, this.value);
  }

  step(name, body) {
    return this.interpreter.step({ ...this.node, kind: name }, body);
  }

  decide(body) {
    return this.node.in_step ? this.step('decide', body) : body();
  }

  /** Follows a choice with a step or a wait, after which no replay may change it. Returns the node's value. */
  async commit(choice, results) {
    const { job, node, tag } = this;
    const show = () => {
      job.note('followed', tag, choice);
      return this.interpreter.act(job.call('effect', `${tag}.shown`));
    };
    job.note('chose', tag, choice);
    if (node.follow === 'wait') await runstate.receive(`approve-${tag}`);
    else await this.step(node.follow === 'keyed-step' ? `show-${choice}` : 'show', show);
    return mix(tag, choice, ...results);
  }

  /** Returns a file that stands for a fact about the outside world, as this run of the node sees it. */
  marker(name) {
    return `${this.job.request}-${this.tag}.${name}`;
  }

  /** An outage never returns, or a replay would throw before it has reached the end of its history. */
  raiseInOutage(outage) {
    const over = this.marker('over');
    let isDown;
    if (typeof outage === 'number') isDown = runstate.context().attempt <= outage && !existsSync(over);
    else if (['once', 'later'].includes(outage)) isDown = touch(over);
    else isDown = outage === 'permanent' || !existsSync(`${this.job.request}.repaired`);
    if (!isDown) {
      touch(over);
      return;
    }
    this.job.note('threw', this.tag);
    if (outage === 'later') throw new RetryLater('1s');
    if (['fatal', 'permanent'].includes(outage)) throw new NonRetryableError('the service is down');
    if (outage === 'once') throw passingError(this.tag);
    throw new (outage === 'listed' ? ListedError : OutageError)('the service is down');
  }
}
