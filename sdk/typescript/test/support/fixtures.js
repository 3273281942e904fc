// The cases in sdk/fixtures, which the tests of the Python SDK also read.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { parse } from '../../dist/core/runtime/json.js';

export function cases(file, name) {
  const found = parse(readFileSync(new URL(`../../../fixtures/${file}.json`, import.meta.url), 'utf8'))[name];
  assert.ok(found?.length, `${file}.json has no ${name}`);
  return found;
}
