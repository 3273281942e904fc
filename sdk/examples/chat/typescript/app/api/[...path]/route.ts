// Passes every request below /api to the chat's routes.

import { app } from '../../../routes.ts';

export const GET = (request: Request) => app.fetch(request);
export const POST = GET;
