// The program of a simulated worker. host.js bundles it with the SDK, so its globals are those of process.js.

import runstate from 'runstate-cluster-sdk';
import { serveBookings } from '../programs/booking.js';
import { Interpreter } from '../programs/generated-interpreter.js';

const { connection, settings } = JSON.parse(process.argv[2]);
runstate.configure(connection);
(settings.booking ? serveBookings(settings) : new Interpreter(settings).serve()).then(() => process.exit(0));
