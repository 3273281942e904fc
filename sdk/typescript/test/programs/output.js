// The output of the programs that tests/typescript/test_interop*.py run.

import { writeSync } from 'node:fs';

/** Prints one JSON line, also from code that blocks. A bigint becomes `{ "bigint": digits }`. */
export function report(kind, fields = {}) {
  const replacer = (_, value) => (typeof value === 'bigint' ? { bigint: String(value) } : value);
  writeSync(1, `${JSON.stringify({ kind, ...fields }, replacer)}\n`);
}
