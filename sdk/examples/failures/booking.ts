// An agent that reserves a seat and fails to charge for it. Its failure hook releases the seat.
// See ops/docs/failures.md.

import runstate, { NonRetryableError } from 'runstate-cluster-sdk';

const seats = new Map<string, string>(); // stands for the airline

function decline(): never {
  throw new NonRetryableError('the card was declined');
}

const reserve = runstate.step((flight: string) => void seats.set(runstate.context()!.key!, flight), {
  name: 'reserve',
});
const charge = runstate.step(decline, { name: 'charge' });
const release = runstate.step((key: string) => seats.delete(key), { name: 'release' });

const book = runstate.agent('bookings', async (flight: string) => {
  await reserve(flight);
  await charge();
  return 'booked';
});

book.onFailure(
  async (failure) => {
    for (const step of failure.steps) {
      if (step.name === 'reserve') await release(step.key);
    }
    console.log(`${failure.input} ${failure.state}, and ${seats.size} seats are held`);
    await runstate.finish(); // only to end this example
  },
  { undo: true },
);

const worker = runstate.serve();
await book.send('LH 400');
await worker;
