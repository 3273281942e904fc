/** Marks the code that sends a call for a meter, so that `Meter.instrument` does not charge that call again. */

import type { AsyncLocalStorage } from 'node:async_hooks';
import { callStorage } from '../core/runtime/call-state.js';
import type { Accountant } from './accounts/accounting.js';

export interface Sender {
  accountant: Accountant;
  /** Whether the call has reached the meter through `instrument`. */
  isInstrumented: boolean;
  /** Whether `meter.call` has admitted it. */
  isBlock?: boolean;
}

/** All copies of the SDK in this process share the marks, so keep their form. See `Copy` in `instrument.ts`. */
const marks = ((globalThis as Record<symbol, unknown>)[Symbol.for('runstate.senders')] ??=
  callStorage()) as AsyncLocalStorage<{ sender?: Sender }>;

/** Sends a call that a meter has admitted. */
export async function sendingFor<T>(sender: Sender, send: () => Promise<T>): Promise<T> {
  const mark: { sender?: Sender } = { sender };
  try {
    return await marks.run(mark, send);
  } finally {
    delete mark.sender; // a timer or a socket that inherits the mark can outlive the call
  }
}

/** Returns the meter that has admitted the caller's request, if any. */
export function currentSender(): Sender | undefined {
  return marks.getStore()?.sender;
}
