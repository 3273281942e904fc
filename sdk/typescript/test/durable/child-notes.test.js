// What a replay learns about other jobs and when it forgets that, with the cases of the Python SDK.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { ChildNotes } from '../../dist/operations/durable/other-jobs/inferred/child-notes.js';
import { Store } from '../../dist/operations/durable/history/store.js';
import { cases } from '../support/fixtures.js';

const TIMEOUT_MS = 60_000;
const RECORDS = {
  step: { kind: 'step' },
  model: { kind: 'model' },
  receipt: { kind: 'outcome', receives: 1 },
  failure: { kind: 'outcome', failed: true },
};

function timeOut(notes, { timeout: job, from = 0, to = 0 }) {
  const call = notes.count(job);
  const replayed = notes.findTimeout(job, call) !== undefined;
  if (replayed) notes.hasWithheld = true;
  else notes.noteTimeout(job, call, 1000 * from, 1000 * to);
  return { replayed, waits: notes.limitTimeout(job, call, TIMEOUT_MS) / 1000 };
}

async function record(store, notes, what) {
  if (what !== 'failure') {
    notes.hasWithheld = false;
    notes.endTrial();
  }
  notes.write(false);
  if (what === 'finished step') {
    const start = await store.append(RECORDS.step, {});
    await store.append({ kind: 'outcome', ends: start.number }, {});
    return;
  }
  await store.append(RECORDS[what], { error: 'no connection' });
}

/** Runs a line of a script, and returns everything that it can state. */
async function observe(store, notes, line) {
  if ('timeout' in line) return timeOut(notes, line);
  if ('findOpen' in line) return { seconds: notes.findOpen(line.findOpen, line.after) ?? null };
  if ('raises' in line) {
    const decision = notes.decide(line.raises, line.isEarly ?? false);
    return { decision, pastMessage: notes.forgetsPastMessage };
  }
  if ('stuck' in line) return { restores: notes.restore() };
  if ('open' in line) {
    notes.noteOpen(line.open, line.abandonedAfter, line.after);
  } else if ('ended' in line) {
    notes.noteEnded(line.ended);
    notes.write(false);
    store.appendNote(0, { child: line.ended });
  } else if ('deadline' in line) {
    store.appendNote(0, line);
  } else if ('record' in line) {
    await record(store, notes, line.record);
  }
  const bodies = store.history.recordsIn(0).flatMap(({ kind, body }) => (kind === 'note' ? [body] : []));
  return { notes: bodies, lacksRoom: notes.lacksRoom };
}

describe('the notes on other jobs', () => {
  for (const { name, script, isHalfFull = false, isAgent = false } of cases('other-jobs', 'scripts')) {
    it(name, async () => {
      const delivery = { message: {}, space: { session: { warn() {}, warnOnce() {} } } };
      const store = new Store(delivery, 1, undefined, { readOnly: true, isAgent });
      Object.defineProperty(store, 'isHalfFull', { value: isHalfFull });
      let notes = new ChildNotes(store, 0, 'job');
      for (const line of script) {
        if ('pass' in line) {
          notes = new ChildNotes(store, 0, line.pass);
          continue;
        }
        const observed = await observe(store, notes, line);
        const stated = Object.keys(line).filter((field) => field in observed);
        assert.deepEqual({ ...line, ...Object.fromEntries(stated.map((field) => [field, observed[field]])) }, line);
      }
    });
  }
});
