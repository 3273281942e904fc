// The `parallel` node. It is the TypeScript version of tests/generator/interpreter/branches.py.

import { existsSync } from 'node:fs';
import { mix, NodeRun, touch } from './generated-nodes.js';

/** Like `Promise.all`, but an error waits for the other branches. */
export async function group(branches) {
  const outcomes = await Promise.allSettled(branches);
  const failure = outcomes.find(({ status }) => status === 'rejected');
  if (failure) throw failure.reason;
  return outcomes.map(({ value }) => value);
}

/** Returns a function that runs work once it has one of so many permits, as p-limit does. */
function limiter(permits) {
  const waiting = [];
  return async (work) => {
    if (permits > 0) permits -= 1;
    else await new Promise((resolve) => waiting.push(resolve));
    try {
      return await work();
    } finally {
      if (waiting.length > 0) waiting.shift()();
      else permits += 1;
    }
  };
}

export class Branches extends NodeRun {
  async run() {
    const { node } = this;
    const isReversed = node.is_unordered && existsSync(this.marker('joined'));
    const order = (items) => (isReversed ? items.toReversed() : items);
    const limit = node.permits ? limiter(node.permits) : (work) => work();
    const branches = order(this.children).map((child) => limit(() => this.interpreter.run(child, this.value)));
    const results = await (node.is_group || node.settles ? group(branches) : Promise.all(branches));
    if (node.is_unordered) await this.step('joined', () => touch(this.marker('joined')));
    return mix(...order(results));
  }
}
