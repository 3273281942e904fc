import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import * as runstate from 'runstate-cluster-sdk';
import { rebuild } from '../../../dist/durable/history/exceptions.js';
import { cases } from '../../support/fixtures.js';

describe('an error that the Python SDK has recorded keeps its message and a class of the SDK', () => {
  for (const { name, recorded, class: kind, message, fields } of cases('failures', 'fromPython')) {
    it(name, () => {
      const error = rebuild(recorded, [runstate.TaskFailedError]);
      assert.equal(error.constructor, runstate[kind] ?? Error);
      assert.equal(error.message, message);
      for (const [field, value] of Object.entries(fields)) assert.equal(error[field], value);
    });
  }
});
