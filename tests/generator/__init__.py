"""Test durable jobs with generated programs: random correct handlers that are interrupted and compared with an oracle.

    pytest tests/generator             the few seeds of each commit
    make fuzz SEEDS=50 SEED_FROM=100   a sweep

A *program* is a tree of nodes such as steps, model calls, waits and parallel branches (`programs`). It is the input of
a job, whose handler interprets it with tasks or threads (`worker`), or in TypeScript (`generated-worker.js` in
`sdk/typescript/test/programs`). Each node maps a string to a string, so a lost or swapped result changes all that
follows. The `oracle` computes the result and the effects without an SDK.

A *trial* runs the programs of one seed on an in-memory server, with one worker process at a time (`trial`). Every
effect is a call to the `provider`, which logs it and holds its reply. The trial releases replies and answers questions
in random order. In between, it kills or stops the worker, cancels and retries jobs, deploys a version and rolls it
back. The `checker` then compares each job with the oracle.

No verdict depends on speed: leases and timers end when the trial advances the server's clock. A seed fixes the programs
and the interruptions, but not how they interleave, so a failure can take several runs to repeat.

To add a style, add a row to `programs.STYLES`. The tests and the sweep then include it. A new kind of node also needs
a case in `Oracle._run` and in both workers. A program must be correct by the guide to durable jobs at any speed. Run a
sweep and `pytest tests/generator -n 1 --pauses 2` before you commit the style.
"""
