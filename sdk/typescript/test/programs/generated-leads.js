// The nodes that send other jobs and wait for them. It is the TypeScript version of tests/generator/interpreter/leads.py.

import { AsyncLocalStorage } from 'node:async_hooks';
import { setImmediate as nextTurn } from 'node:timers/promises';
import runstate, { ConflictError, NotFoundError, TaskFailedError, TimeoutError } from 'runstate-cluster-sdk';
import { mix, NodeRun } from './generated-nodes.js';

const sentJobs = new AsyncLocalStorage(); // the agent of the nearest `send` node, and the handle of its job

function queueOf(agent) {
  return agent.streams ? `${agent.queue}-streaming` : agent.queue;
}

function agentOf(result) {
  return result.split('-')[0];
}

export class Lead extends NodeRun {
  async run() {
    try {
      return await this.interpret();
    } catch (error) {
      if (error instanceof TaskFailedError) this.job.note('threw', this.tag);
      throw error;
    }
  }

  async interpret() {
    switch (this.node.kind) {
      case 'call':
        return this.call();
      case 'sub-agents':
        return this.commit(...(await this.gather()));
      case 'consultation': {
        const [decision] = await Promise.all([this.delegate(), this.answerQuestions()]);
        return this.commit(...decision);
      }
      case 'timeout':
        return this.timeout();
      case 'race':
        return this.race();
      case 'tool':
        return this.commit(...(await this.decide(() => this.tool())));
      case 'send':
        return this.keepHandle();
      case 'result':
        return this.commit(...(await this.decide(() => this.look())));
      case 'retry':
        await this.step('retry', () => this.retry());
        return this.value;
      case 'job-version': {
        const version = runstate.jobVersion();
        return this.interpreter.run(this.children[version - 1], await this.commit(String(version), []));
      }
      case 'start-time':
        return this.commit(String(runstate.jobStartedAt().getTime()), []);
      default:
        throw new Error(`the worker has no case for '${this.node.kind}'`);
    }
  }

  task(agent) {
    return { request: this.job.request, agent, value: agent.is_shared ? 'shared' : this.value };
  }

  queue(agent) {
    return this.interpreter.queues[queueOf(agent)];
  }

  send(agent) {
    return this.queue(agent).send(this.task(agent), { key: agent.is_shared ? agent.id : undefined });
  }

  // ------------------------------------------------------------------ failures

  async call() {
    const [agent] = this.children;
    try {
      if (agent.is_shared) return mix(this.tag, await (await this.send(agent)).result());
      return mix(this.tag, await this.queue(agent)(this.task(agent)));
    } catch (error) {
      if (!(error instanceof TaskFailedError && agent.is_doomed)) throw error;
      return mix(this.tag, 'failed');
    }
  }

  async tool() {
    try {
      return ['done', [await this.runChildren()]];
    } catch (error) {
      if (!(error instanceof TaskFailedError)) throw error;
      return ['failed', []];
    }
  }

  // ------------------------------------------------------------------ races and timeouts

  async keepHandle() {
    const [agent, ...body] = this.children;
    return sentJobs.run({ agent, job: await this.send(agent) }, () => this.interpreter.runEach(body, this.value));
  }

  async look() {
    try {
      return ['in-time', [await sentJobs.getStore().job.result({ timeout: this.node.seconds ?? undefined })]];
    } catch (error) {
      if (error instanceof TimeoutError) return ['late', []];
      if (error instanceof TaskFailedError) return ['failed', []];
      throw error;
    }
  }

  /** Gives the job a second chance if it fails. The operator may have done that already. */
  async retry() {
    const { agent, job } = sentJobs.getStore();
    try {
      await job.result();
    } catch (error) {
      if (!(error instanceof TaskFailedError)) throw error;
      this.job.note('retried', agent.id);
      await job.retry().catch((refusal) => {
        if (!(refusal instanceof ConflictError)) throw refusal;
      });
    }
  }

  async timeout() {
    const { then, seconds } = this.node;
    const job = await this.send(this.children[0]);
    const wait = async () => {
      try {
        return ['in-time', [await job.result({ timeout: seconds })]];
      } catch (error) {
        if (!(error instanceof TimeoutError)) throw error;
        return ['late', then === 'wait-on' ? [await job.result()] : []];
      }
    };
    const value = await this.commit(...(await this.decide(wait)));
    return then === 'collect' ? mix(value, await job.result()) : value;
  }

  async race() {
    const { then } = this.node;
    const rivals = {};
    for (const agent of this.children) rivals[agent.id] = await this.send(agent);
    const branches = {};
    const loserOf = (winner) => Object.keys(rivals).find((id) => id !== winner);
    const follow = async (agent, signal) => {
      for (let turn = 0; turn < (agent.turns ?? 0); turn++) await nextTurn(); // as a wrapper would take
      return rivals[agent.id].result({ signal });
    };
    const choose = async () => {
      const abort = new AbortController();
      const signal = ['cancel', 'collect-in-step'].includes(then) ? abort.signal : undefined;
      for (const agent of this.children) branches[agent.id] = follow(agent, signal);
      const result = await Promise.race(Object.values(branches));
      const winner = agentOf(result);
      abort.abort();
      return [winner, then === 'collect-first' ? [result, await branches[loserOf(winner)]] : [result]];
    };
    const [winner, results] = await this.decide(choose);
    const value = await this.commit(winner, results);
    const loser = loserOf(winner);
    if (then === 'cancel-job') await this.step('cancel', () => rivals[loser].cancel().then(() => null));
    if (then === 'collect-in-step') return mix(value, await this.step('collect', () => rivals[loser].result()));
    if (then === 'collect') return mix(value, await (this.node.in_step ? rivals[loser].result() : branches[loser]));
    return value;
  }

  // ------------------------------------------------------------------ gathers

  /** Returns the choice, which names the agents in the result, and their results. */
  async gather(fields) {
    const { node } = this;
    const tasks = this.children.map((agent) => ({ ...this.task(agent), ...fields }));
    const options = {
      need: node.need ?? (node.needs_all || node.accept ? 'all' : undefined),
      accept: { plain: (_, task) => this.accept(task), step: (_, task) => this.judge(task) }[node.accept],
      timeout: node.seconds ?? undefined,
      returnExceptions: node.returns_errors,
      name: node.is_named ? `${this.job.request}-${this.tag}` : undefined,
      progress: node.has_progress ? () => {} : undefined,
    };
    try {
      const items = await this.queue(this.children[0]).gather(tasks, options);
      const results = items.map((item) => (typeof item === 'string' ? item : 'error'));
      return [results.map(agentOf).join('+'), results];
    } catch (error) {
      if (error instanceof TimeoutError) return ['late', []];
      if (!(error instanceof TaskFailedError && node.catches)) throw error;
      return ['failed', []];
    }
  }

  accept(task) {
    return !this.node.rejected.includes(task.agent.id);
  }

  async judge(task) {
    const pay = (tag) => this.interpreter.pay(this.job.call('paid', tag));
    await runstate.step(pay, { name: 'judge' })(`${this.tag}.${task.agent.id}`);
    return this.accept(task);
  }

  // ------------------------------------------------------------------ consultations, as in the guide to sub-agents

  async delegate() {
    const lead = { queue: queueOf(this.job.agent), jobId: runstate.context().jobId, topic: `ask-${this.tag}` };
    const decision = await this.gather({ lead });
    await this.tell(lead.queue, lead.jobId, `done-${this.tag}`, true);
    return decision;
  }

  async answerQuestions() {
    for (;;) {
      const { topic, data: asker } = await runstate.receiveAny([`ask-${this.tag}`, `done-${this.tag}`]);
      if (topic.startsWith('done')) return;
      if (this.node.outage) this.raiseInOutage(this.node.outage);
      if (this.node.escalates) await this.interpreter.ask(this.node, `${this.tag}.${asker.agent}`);
      await this.tell(queueOf(this.children[0]), asker.jobId, 'answer', mix(this.tag, asker.agent));
    }
  }

  async askLead({ queue, jobId, topic }) {
    await this.tell(queue, jobId, topic, { jobId: runstate.context().jobId, agent: this.node.id });
    return runstate.receive('answer');
  }

  /** Sends a message, unless its recipient has ended for good. If that refusal is wrong, the tree hangs. */
  async tell(queue, jobId, topic, data) {
    try {
      await this.interpreter.queues[queue].job(jobId).send(topic, data);
    } catch (error) {
      if (!(error instanceof ConflictError || error instanceof NotFoundError)) throw error;
    }
  }
}
