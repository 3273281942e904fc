/** Reads all pages of a budget's spending as one report. */

import { checkName, show } from '../config/arguments.js';
import { type BudgetFields, putByName } from '../core/resources/lookup.js';
import { formatAmount, parseAmount } from '../core/runtime/money.js';
import type { Space } from '../core/session/space.js';
import type { RequestParts, Wire } from '../core/transport/routes.js';
import { ConfigError, ConflictError, NotFoundError } from '../errors.js';
import { isMissingRun } from './purges.js';

const PAGE_ROWS = 1000;
const READS_MAX = 3;

/** The scales of the budgets that this process creates at their first use, by name. */
const declared = new Map<string, number>();

export interface SpendingOptions {
  /** What a row is. `'tag:customer'` gives a row for each value of the tag `customer`. Defaults to `'run'`. */
  by?: 'run' | 'model' | `tag:${string}` | undefined;
  /** Defaults to `'current'`. */
  period?: 'current' | 'previous' | 'all' | undefined;
  /** Counts only this run and its descendants. It needs a name, a key or tags, and excludes a tag in `by`. */
  runId?: string | undefined;
}

/** Part of what a budget was charged. A row of the `kind` `TAG` or `MODEL` has its value or model as `name`. */
export type SpendingRow = Wire<'SpendingRow'>;
/**
 * A budget's spending from `start` until just before `end`. The `rows` add up exactly to `total`.
 *
 * `incomplete` is present if some values of the tag have no row, and explains why.
 */
export type SpendingReport = Wire<'SpendingPeriod'> & { total: string; rows: SpendingRow[] };

/** Records a budget of a meter or a `budget` verb, if that has the settings with which to create it. */
export function noteDeclared(name: string, { scale }: BudgetFields): void {
  if (typeof scale === 'number') declared.set(name, scale);
}

/** Returns what a run and its descendants were charged in all periods. A declared budget need not exist yet. */
export async function readRunTotal(space: Space, name: string, runId: string): Promise<string> {
  try {
    return (await readReport(space, name, { by: 'model', period: 'all', runId })).total;
  } catch (error) {
    const scale = declared.get(name);
    if (scale === undefined || !(error instanceof NotFoundError) || isMissingRun(error, runId)) throw error;
    return format(0n, scale);
  }
}

/** Returns the budget's period with its rows. Starts again if the pages do not fit together. */
export async function readReport(space: Space, name: string, options: SpendingOptions): Promise<SpendingReport> {
  const query = parseQuery(options);
  const { id: budgetId, scale } = await putByName(space, 'budgets', checkName(name, 'budget'), {});
  for (let read = 0; read < READS_MAX; read++) {
    const { rows, periods } = await readPages(space, { ...query, budgetId });
    const last = periods.at(-1)!;
    const total = rows.reduce((sum, row) => sum + signed(row.amount), 0n);
    if (periods.some(({ start }) => start !== last.start)) continue;
    if (query.period === 'previous' && last.total !== undefined && total !== signed(last.total)) continue;
    if (last.incomplete !== undefined) space.session.warn(last.incomplete);
    return { ...last, total: format(total, scale), rows };
  }
  throw new ConflictError(
    `failed to read a consistent report of budget '${name}' in ${READS_MAX} attempts, because runs were purged or a ` +
      'period ended between its pages; try again, or group by model or tag, which purges do not change',
  );
}

function parseQuery({ by = 'run', period = 'current', runId }: SpendingOptions) {
  const tag = typeof by === 'string' ? /^tag:(.+)$/s.exec(by)?.[1] : undefined;
  if (by !== 'run' && by !== 'model' && tag === undefined) {
    throw new ConfigError(`by: must be 'run', 'model' or 'tag:NAME', such as 'tag:customer', not ${show(by)}`);
  }
  if (!['current', 'previous', 'all'].includes(period)) {
    throw new ConfigError(`period: must be 'current', 'previous' or 'all', not ${show(period)}`);
  }
  return { by: by === 'run' || by === 'model' ? by : ('tag' as const), tag, period, scopeId: runId, limit: PAGE_ROWS };
}

/** Returns the rows and the periods of all pages of `GET /spending`. */
export async function readPages(
  space: Space,
  query: RequestParts<'GET /spending'>['query'],
): Promise<{ rows: SpendingRow[]; periods: Wire<'SpendingPeriod'>[] }> {
  const rows: SpendingRow[] = [];
  const periods: Wire<'SpendingPeriod'>[] = [];
  for (let cursor: string | undefined; ;) {
    const page = await space.call('GET /spending', { query: { ...query, cursor } });
    rows.push(...page.spending);
    periods.push(...page.periods);
    if (page.nextCursor === null) return { rows, periods };
    cursor = page.nextCursor;
  }
}

/** Parses the amount of a row, which a correction can make negative. */
export function signed(amount: string): bigint {
  return amount.startsWith('-') ? -parseAmount(amount.slice(1), 'amount') : parseAmount(amount, 'amount');
}

/** Formats an amount as the cluster does, with at least `scale` decimal places. */
function format(amount: bigint, scale: number): string {
  const [whole = '', fraction = ''] = formatAmount(amount).split('.');
  const places = fraction.padEnd(scale, '0');
  return places === '' ? whole : `${whole}.${places}`;
}
