// The nodes that are plain code of the handler. It is the TypeScript version of tests/generator/interpreter/blocks.py.

import { existsSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import runstate, { NonRetryableError, TaskFailedError } from 'runstate-cluster-sdk';
import { mix, NodeRun, OutageError, touch } from './generated-nodes.js';

const DELAY_MS = 300; // less than any `pauseAfter`
const OWN_TIMEOUT_MS = 1000;
const SLOT_TIMEOUT = '10m'; // the default would not outlast both a dead holder's lease and an outage

function isCaught(error) {
  return [OutageError, NonRetryableError, TaskFailedError].some((kind) => error instanceof kind);
}

export class Block extends NodeRun {
  static KINDS = new Set(['raise', 'catch', 'saga', 'clean-up', 'own-timeout', 'delay', 'run', 'limited', 'draft']);

  async run() {
    switch (this.node.kind) {
      case 'raise':
        this.raiseInOutage(this.node.outage);
        return this.value;
      case 'catch':
        return this.commit(...(await this.catch()));
      case 'saga':
        return this.saga();
      case 'clean-up':
        return this.cleanUp();
      case 'own-timeout':
        // A timer cannot cancel a promise, so only a step can record which of the two was first.
        return this.commit(...(await this.step('decide', () => this.timeOut())));
      case 'delay':
        await this.delay();
        return this.value;
      case 'run': {
        const key = this.node.is_keyless ? undefined : `${this.job.request}-${this.tag}`;
        return runstate.use(runstate.child('part', { key }), () => this.runChildren());
      }
      case 'limited':
        return this.limited();
      case 'draft':
        return this.step('draft', () => this.draft());
    }
  }

  async catch() {
    try {
      return ['done', [await this.runChildren()]];
    } catch (error) {
      if (!isCaught(error)) throw error;
      return ['failed', []];
    }
  }

  /** Undoes after an error, and throws it. The next pass must get that error again, and then goes on. */
  async saga() {
    let result;
    try {
      result = await this.runChildren();
    } catch (error) {
      if (!isCaught(error)) throw error;
      const value = await this.commit('failed', []);
      if (!touch(this.marker('raised'))) return value;
      this.job.note('threw', this.tag);
      throw error;
    }
    return this.commit('done', [result]);
  }

  async cleanUp() {
    const call = this.job.call('effect', `${this.tag}.clean`);
    const clean = () => this.step('clean-up', () => this.interpreter.act(call));
    try {
      return await this.runChildren();
    } catch (error) {
      if (this.node.when === 'except' && isCaught(error)) await clean();
      throw error;
    } finally {
      if (this.node.when === 'finally') await clean();
    }
  }

  async timeOut() {
    let timer;
    const late = new Promise((resolve) => {
      timer = setTimeout(resolve, OWN_TIMEOUT_MS, ['late', []]);
    });
    const inTime = async () => ['in-time', [await this.runChildren()]];
    try {
      return await Promise.race([inTime(), late]);
    } finally {
      clearTimeout(timer);
    }
  }

  async delay() {
    const isFirst = touch(this.marker('warm'));
    const thirds = this.node.varies ? Number.parseInt(mix(this.tag, this.job.start), 16) % 4 : 3;
    if (isFirst || !this.node.is_first_only) await sleep((DELAY_MS * thirds) / 3);
  }

  limited() {
    const work = () => this.runChildren();
    if (this.node.by === 'queue') return runstate.callThrough((task) => this.interpreter.narrowQueue.add(task), work);
    if (this.node.by === 'quota') return runstate.limit('calls', work)();
    const { lease } = this.interpreter.settings.queueOptions;
    return runstate.slots('one', work, { max: 1, lease, timeout: SLOT_TIMEOUT })();
  }

  draft() {
    const edition = existsSync(`${this.job.request}.edited`) ? 2 : 1;
    return this.interpreter.act(this.job.call('effect', `${this.tag}.${edition}`));
  }
}
