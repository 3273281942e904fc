// The program of a simulated worker. host.js bundles it with the SDK, so its globals are those of process.js.

import runstate from 'runstate-cluster-sdk';
import { serveBilling } from '../programs/billing.js';
import { serveBookings } from '../programs/booking.js';
import { serveCustomers } from '../programs/customers.js';
import { Interpreter } from '../programs/generated-interpreter.js';

const WORKLOADS = { booking: serveBookings, billing: serveBilling, customers: serveCustomers };
const serveGenerated = (settings) => new Interpreter(settings).serve();

const { connection, settings } = JSON.parse(process.argv[2]);
runstate.configure(connection);
(WORKLOADS[settings.workload] ?? serveGenerated)(settings).then(() => process.exit(0));
