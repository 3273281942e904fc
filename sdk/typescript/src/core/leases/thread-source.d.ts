/** `thread-main.ts` and its imports as one CommonJS script. `scripts/build.js` generates the module. */
export declare const THREAD_SOURCE: string;
