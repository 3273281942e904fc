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
  if (existsSync('down')) throw new NonRetryableError('the payment service is down');
}

export function serveBookings({ run, build, leftovers }) {
  runstate.configure({ run, build: build ?? undefined, leftovers });
  const reserve = step(makeReservation, { name: 'reserve' });
  const release = step((name) => write('released', name), { name: 'release' });
  const pay = step(runstate.budget('fares', charge, { reserve: '1' }), { name: 'pay' });

  const cars = runstate.agent('cars', (seat) => reserve({ name: `${seat}/car` }));
  cars.onFailure(({ input }) => release(`${input}/car`), { undo: true });

  const trips = runstate.agent('trips', async (customer) => {
    if (build) await step(() => {}, { name: build })();
    const seat = await reserve({});
    const [car] = await cars.gather([seat]);
    await ask('Book it?');
    await pay(customer);
    return [seat, car];
  });
  const cancelTrip = async ({ steps }) => {
    for (const { key } of steps.filter(({ name }) => name === 'reserve')) {
      await release(`${key}/car`); // a sub-agent that has succeeded gets no hook
      await release(key);
    }
  };
  trips.onFailure(cancelTrip, { undo: true });
  return runstate.serve();
}
