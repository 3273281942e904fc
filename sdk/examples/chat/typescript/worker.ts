// The worker of the chat that ops/docs/chats.md describes. This folder is a Next.js project.
//
// Run `npm ci && npm pack` in sdk/typescript, and `npm install PATH_OF_THE_TARBALL` here. Start a cluster with `make up`.
// In two shells, set the variables that it prints and `OPENAI_API_KEY`, and run these commands:
//
//     node worker.ts
//     CUSTOMER=acme npx next dev --hostname 127.0.0.1

import runstate from 'runstate-cluster-sdk';
import './assistant.ts';
import './builder.ts';

await runstate.serve();
