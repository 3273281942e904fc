// The responses of sdk/fixtures/streams.json.

import { cases } from '../support/fixtures.js';

export const RESPONSES = cases('streams', 'responses');

/** Returns the text of a step's events. */
export const wire = ({ events }) =>
  events.map((event) => `${typeof event === 'string' ? event : `data: ${JSON.stringify(event)}`}\n\n`).join('');
