// The remaining handles, under the class names that applications import.

import assert from 'node:assert/strict';
import * as sdk from 'runstate-cluster-sdk';

const client = new sdk.Runstate({ spaceId: process.env.RUNSTATE_SPACE_ID });
const parent = await client.scopes.create();
const audit = await parent.child();

await client.budgets.ensure('postage', { limit: '20.00' });
const reservation = await audit.budget('postage').reserve({ amount: '3.00' });
await reservation.settle({ amount: '1.25', usageKey: 'parcel-1' });
await reservation.void({ usageKey: 'parcel-1' });
assert.equal((await audit.budget('postage').status()).availableMinor, '1875');

await client.mailboxes.ensure('notes', { mode: 'INBOX' });
await audit.mailbox('notes').send('closing at five');
assert.equal((await audit.mailbox('notes').receive())?.data, 'closing at five');

await client.mailboxes.ensure('quotes');
const group = await audit.groups.create({ mailbox: 'quotes', condition: 'N_ACCEPTED', threshold: 1 });

const instances: [object, { name: string; prototype: object }][] = [
  [audit, sdk.ScopeHandle],
  [audit.claim('ledger'), sdk.ClaimRef],
  [await audit.claim('ledger').acquire(), sdk.ClaimLease],
  [audit.mailbox('quotes'), sdk.MailboxRef],
  [await group.submit({ carrier: 'rail' }, { key: 'rail' }), sdk.TaskTicket],
  [audit.pool('printers'), sdk.PoolRef],
  [audit.quota('geocoder'), sdk.AllowanceRef],
  [audit.budget('postage'), sdk.BudgetRef],
  [reservation, sdk.BudgetReservation],
  [audit.groups, sdk.GroupsAPI],
  [group, sdk.GroupHandle],
  [audit.barriers, sdk.BarriersAPI],
  [audit.timers, sdk.TimersAPI],
];
for (const [instance, kind] of instances) assert.equal(Object.getPrototypeOf(instance), kind.prototype, kind.name);

const events: sdk.EventsAPI = client.events;
assert.ok((await events.list()).events.some(({ type }) => type === 'claim.acquired'));

await parent.cancel();
await assert.rejects(audit.claim('archive').acquire(), sdk.ScopeCancelledError);
