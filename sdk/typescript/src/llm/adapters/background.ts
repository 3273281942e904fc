/**
 * Lets any process charge a background response, whose usage only a later request shows.
 *
 * Its hold gets a label in the cluster, and expires, which charges the reservation. A retrieval finds the hold by that
 * label, and settles it. Both SDKs compute the same labels and notes.
 */

import { unescape } from 'node:querystring';
import { hashArguments } from '../../core/identity/keys.js';
import { sendCharge } from '../../core/session/background-retry.js';
import type { Wire } from '../../core/transport/routes.js';
import { ConflictError } from '../../errors.js';
import type { Settlement } from '../../limits/holds.js';
import type { Accountant } from '../accounts/accounting.js';
import { billed, type Ticket } from '../accounts/settlements.js';
import { FORMATS } from '../formats/index.js';
import { measure } from '../requests.js';
import type { Api, Billed, Demand } from '../usage.js';

/** By the end of a quota's name. The other quotas count requests. */
const TOKEN_QUOTAS = new Map([
  ['tpm', 'tpm'],
  ['input_tpm', 'inputTpm'],
  ['output_tpm', 'outputTpm'],
] as const);

/** The parts of a request that set its price. */
type Note = Required<Pick<Demand, 'model' | 'variant' | 'unreported'>>;

/** A request that gets or cancels a response. */
export interface Retrieval {
  api: Api;
  /** The URL at which the response was created. */
  url: string;
  responseId: string;
}

/** Labels the hold of a background response. An outage is not thrown. */
export function label(accountant: Accountant, ticket: Ticket, responseId: string): Promise<void> {
  const { model, variant = {}, unreported = [] } = ticket.demand;
  return ticket.label(labelOf(accountant, responseId), JSON.stringify({ model, variant, unreported } satisfies Note));
}

function labelOf(accountant: Accountant, responseId: string): string {
  return hashArguments([accountant.label, responseId]);
}

export function retrievalOf(method: string, href: string): Retrieval | undefined {
  const parsed = URL.parse(href);
  if (parsed === null || !['GET', 'POST'].includes(method)) return undefined;
  const url = `${parsed.protocol}//${parsed.hostname}${unescape(parsed.pathname)}`;
  for (const api of Object.keys(FORMATS) as Api[]) {
    const responseId = FORMATS[api].retrieval?.exec(url)?.[1];
    if (responseId !== undefined) return { api, url: url.slice(0, url.lastIndexOf(`/${responseId}`)), responseId };
  }
  return undefined;
}

/** Charges the usage that a retrieval has shown, unless its hold is settled. An outage is not thrown. */
export function correct(accountant: Accountant, retrieval: Retrieval, outcome: Billed): Promise<void> {
  const { space } = accountant;
  const failure = `${accountant.label}: failed to charge the usage of response ${retrieval.responseId}`;
  return sendCharge(space, failure, async () => {
    const { hold } = await space.call('POST /holds/find', {
      body: { label: labelOf(accountant, retrieval.responseId) },
    });
    if (hold === null) return;
    const body = { ...(await settlement(accountant, retrieval, hold, outcome)), token: hold.token };
    await space.call('POST /holds/{holdId}/settle', { params: { holdId: hold.holdId }, body }).catch((error) => {
      if (!(error instanceof ConflictError)) throw error; // or another retrieval has settled it, at other prices
    });
  });
}

async function settlement(
  accountant: Accountant,
  { api, url }: Retrieval,
  hold: Wire<'LabelledHold'>,
  outcome: Billed,
): Promise<Settlement> {
  const demand = { ...measure(api, url, {}, ''), ...(JSON.parse(hold.note) as Note) };
  const quotas = Object.keys(hold.quotas).map((name) => ({
    name,
    option: TOKEN_QUOTAS.get(name.split(':').at(-1) as 'tpm') ?? ('rpm' as const),
  }));
  const resources = { quotas, budgets: hold.budgets.map((name) => ({ name })) };
  return billed({ ...(await accountant.pricing(demand)), demand, resources }, Object.values(hold.quotas), outcome);
}
