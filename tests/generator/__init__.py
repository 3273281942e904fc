"""Test durable jobs with generated programs: random correct handlers that are interrupted and compared with an oracle.

    pytest tests/generator             the few seeds of each commit
    make fuzz SEEDS=50 SEED_FROM=100   a sweep

A *program* is a tree of nodes such as steps, model calls, waits and parallel branches (`programs`). A *tree* also has
sub-agents, with races, timeouts, gathers, consultations and outages (`trees`). The program is the input of a job, whose
handler interprets it with tasks or threads (`worker`, `leads`, `modes`), or in TypeScript (`generated-*.js` in
`sdk/typescript/test/programs`). Each node maps a string to a string, so a lost or swapped result changes all that
follows. The `oracle` computes the result and the effects without an SDK.

Every second program runs under `runstate.agent`, and the others on plain durable queues. Only the former may raise
after a timeout outside a step, or return after a model's outage. Only the latter may get a warning that names `agent`.

Nothing forces the outcome of a race, a timeout or a gather. The handler notes each such *choice*, and the oracle
accepts any legal one. But no replay may change a choice once a step or a wait has followed it.

An `ask` node calls `runstate.ask`, with or without `notify` and a timeout. Its operator answers it, sometimes twice or
just as it times out (`answers`). The job must get the one answer that the cluster has accepted, and may time out only
if there is none. All lists and notifications of a question must have one ID. A `receive` node waits for a message.

Any node may pass through a queue of the program's own, which knows no job.

Three of four programs run with `stream=True`, some only on a few of their queues. Any node may lie in a `part` block.
When a trial ends, the streams of each root and each sub-agent must have the text of the live model calls, the parts of
the last pass through each live routine, and no open question (`streams`). Before a kill or a cancellation, the trial
holds streamed model calls after their text, which the next attempt must then withdraw.

A *trial* runs the programs of one seed on an in-memory server, with one worker process at a time (`trial`). Every
effect is a call to the `provider`, which logs it and holds its reply. The trial releases replies in random order. In
between, it kills or stops the worker, deploys a version and rolls it back. Each program has an operator, who answers
its waits, cancels and retries its jobs, caps its budget and tops it up, or ends it for good (`operators`).

The `checker` requires that each program ends with the oracle's result, repeats no finished step, starts its jobs a
bounded number of times, and spends nothing after its final cancellation. A worker must log no unexpected warning.

No verdict depends on speed: leases end when the trial advances the server's clock, and a short timeout may fire or
not. A seed fixes the programs and the kinds of interruption, but not how they interleave, so a failure can take several
runs to repeat.

To add a style, add a row to `programs.STYLES`. The tests and the sweep then include it. A new kind of node also needs
a case in the oracle and in both workers. A program must be correct by the guide to durable jobs at any speed. Run a
sweep and `pytest tests/generator -n 1 --pauses 2` before you commit the style.
"""
