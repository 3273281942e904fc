// The twin of tests/generator/interpreter/booking.py, which describes it.

import { appendFileSync, existsSync } from 'node:fs';
import runstate, { ask, context, NonRetryableError, step } from 'runstate-cluster-sdk';

const SLOW_MS = 35_000;

const write = (...words) => appendFileSync('bookings', `${words.join(' ')}\n`);

async function makeReservation({ name = context().key }) {
  await new Promise((resolve) => setTimeout(resolve, existsSync('slow') ? SLOW_MS : 100));
  write('reserved', name);
  return name;
}

function charge() {
  if (existsSync(`declined-${context().run.key}`)) throw new NonRetryableError('the card was declined');
}

export function serveBookings({ run, build, leftovers }) {
  runstate.configure({ run, build: build ?? undefined, leftovers });
  const reserve = step(makeReservation, { name: 'reserve' });
  const reserveRoom = step(makeReservation, { name: 'room' });
  const once = runstate.once(makeReservation, { name: 'table', key: () => 'table' });
  const reserveTable = step(() => once({ name: context().key }), { name: 'table' });
  const release = step((...names) => names.forEach((name) => write('released', name)), { name: 'release' });
  const pay = step(runstate.budget('fares', charge, { reserve: '1' }), { name: 'pay' });

  const cars = runstate.agent('cars', (seat) => reserve({ name: `${seat}/car` }));
  cars.onFailure(({ input }) => release(`${input}/car`), { undo: true });

  const trips = runstate.agent('trips', async () => {
    if (build) await step(() => {}, { name: build })();
    const seat = await reserve({});
    const [room, table, [car]] = await Promise.all([reserveRoom({}), reserveTable(), cars.gather([seat])]);
    await ask('Book it?');
    await pay();
    return [seat, room, table, car];
  });
  const cancelTrip = async ({ steps, tags }) => {
    if (existsSync(`closed-${tags.customer}`)) throw new NonRetryableError('the airline is closed');
    for (const { name, key } of steps) {
      if (name === 'reserve') await release(key, `${key}/car`);
      if (name === 'room' || name === 'table') await release(key);
    }
  };
  trips.onFailure(cancelTrip, { undo: true });
  return runstate.serve();
}
