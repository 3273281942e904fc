// This file is CommonJS, because only `require` is both synchronous and visible to bundlers. They treat it as optional
// inside `try`.

/** Returns a new instance of the queue in which LangChain's calls wait, or `undefined` if LangChain is not installed. */
function createLimiter(): unknown {
  try {
    // eslint-disable-next-line @typescript-eslint/no-require-imports -- see above
    const { AsyncCaller } = require('@langchain/core/utils/async_caller') as {
      AsyncCaller: new (options: object) => { queue?: unknown };
    };
    return new AsyncCaller({}).queue;
  } catch {
    return undefined;
  }
}

export = createLimiter;
