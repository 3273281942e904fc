/** The file of an exported job. The cluster supplies all of it, except for the values in the payload store. */

import { readFile, writeFile } from 'node:fs/promises';
import { parse, toJson } from '../../core/runtime/json.js';
import type { Wire } from '../../core/transport/routes.js';
import { isReference, MARKER, type Reference } from '../../core/values/payloads.js';
import { ConfigError } from '../../errors.js';
import { readBodies } from './content.js';

export const FORMAT = 1;

type Page = Wire<'ExportedJob'>;

/** `payloads` has the values that are in the payload store, by their hashes. The HTTP API omits it. */
export type ExportedJob = Omit<Page, 'nextCursor'> & { payloads?: Record<string, unknown> };

/** Returns the file for the pages of `GET /tasks/{id}/export`. */
export async function assemble(
  pages: readonly Page[],
  readStored: (reference: Reference) => Promise<unknown>,
): Promise<ExportedJob> {
  const first: ExportedJob & { nextCursor?: unknown } = { ...pages[0]! };
  delete first.nextCursor;
  const payloads: Record<string, unknown> = {};
  const file = {
    ...first,
    records: pages.flatMap(({ records }) => records),
    messages: pages.flatMap(({ messages }) => messages),
    subAgents: pages.flatMap(({ subAgents }) => subAgents),
    payloads,
  };
  for (const reference of valuesOf(file).filter(isReference)) {
    payloads[reference[MARKER].sha256] ??= await readStored(reference);
  }
  return file;
}

/** Returns the values that can be references. Anywhere else, data of that form is the program's own. */
function valuesOf({ input, job, subAgents, records }: ExportedJob): unknown[] {
  const bodies = readBodies(records, ['outcome', 'note']);
  const tasks: { outcome?: unknown; input?: unknown }[] = [job, ...subAgents, ...bodies.map(({ task }) => task ?? {})];
  const facts = bodies.flatMap((body) => Object.values((body.facts ?? {}) as Record<string, string>));
  return [
    input,
    ...bodies.map(({ stored }) => stored), // the results of steps, and messages
    ...facts.map((text) => parse(text)), // the results of `once`
    ...tasks.flatMap((task) => [task.outcome, task.input]),
  ];
}

/** Writes an exported job. A new file is private, because it has the job's content. */
export function write(file: ExportedJob, path: string): Promise<void> {
  return writeFile(path, `${toJson(file)}\n`, { mode: 0o600 });
}

/** Returns the exported job in a file. Throws `ConfigError` if it has none in a format that this SDK knows. */
export async function read(path: string): Promise<ExportedJob> {
  const text = await readFile(path, 'utf8');
  const file = (await Promise.try(() => parse(text)).catch(() => undefined)) as ExportedJob | undefined;
  if (file?.exportedJob === undefined) {
    throw new ConfigError(`${path} is not an exported job; create one with \`runstate export JOB FILE\``);
  }
  if (file.exportedJob !== FORMAT) {
    throw new ConfigError(
      `${path} is an exported job of format ${file.exportedJob}, but this SDK reads ${FORMAT}; upgrade it`,
    );
  }
  return file;
}
