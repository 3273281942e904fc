"""Test durable jobs with generated programs: random correct handlers that are interrupted and compared with an oracle.

    pytest tests/generator                                the few seeds of each commit
    python -m tests.generator --seeds 50 --seed-from 100  a sweep on real processes

`tests/sdk_simulation` runs the same programs, operators and checks on virtual time.

A *program* is a tree of nodes such as steps, model calls, waits and parallel branches (`language.programs`). A *tree*
also has sub-agents, with races, timeouts, gathers, consultations and outages (`language.trees`). A *composition* is a
small program in which any construct can meet any other, including task groups, caught errors, clean-up and its own
timeouts (`language.compositions`). A *fan-out* has one set of parallel branches, of which some fail,
with limiters, pools, unrecorded awaits and sagas (`language.fan_outs`). Only the simulator runs those.
`test_coverage.py` lists what a handler can use and no program does.

The program is the input of a job, whose handler interprets it with tasks or threads (`interpreter`), or in TypeScript
(`generated-*.js` in `sdk/typescript/test/programs`). Each node maps a string to a string, so a lost or swapped result
changes all that follows. The `oracle` computes the result and the effects without an SDK.

Nothing forces the outcome of a race, a timeout or a gather. The handler notes each such *choice*, and the oracle
accepts any legal one. But no replay may change a choice once a step or a wait has followed it.

An `ask` node calls `runstate.ask`, with or without `notify` and a timeout. Its operator answers it, sometimes twice or
just as it times out (`answers`). The job must get the one answer that the cluster has accepted, and may time out only
if there is none. All lists and notifications of a question must have one ID. A `receive` node waits for a message.

Any node may pass through a queue of the program's own, which knows no job.

Three of four programs stream, some only on a few of their queues. Any node may lie in a `part` block, and a step may
have `stream=False`. Each reply has reasoning and two tool calls, of which the queues choose one. When a trial ends, the
streams of each root and each sub-agent must have those parts of the live model calls, the parts of the last pass
through each live routine, no open question and nothing hidden (`streams`). Before a kill or a cancellation, the trial
holds streamed model calls after their text, which the next attempt must then withdraw.

A *trial* runs the programs of one seed on an in-memory server, with one worker process at a time (`trial`). Every
effect is a call to the `provider`, which logs it and holds its reply. The trial releases replies in random order. In
between, it kills or stops the worker, deploys a version and rolls it back. Each program has an operator, who answers
its waits, cancels and retries its jobs, retries it from a step, caps its budget and tops it up, or ends it for good
(`operators`).

The `checker` requires that each program ends with the oracle's result, repeats no finished step, starts its jobs a
bounded number of times, and spends nothing after its final cancellation. Each accepted answer must be read, no job
may sleep for something that nobody can supply, and a worker must log no unexpected warning (`logs`). It also
checks facts whose breach a result shows only after a further incident, or never: a step waits for the stream that has
asked for it, all its tries have one key, a passing error fails one attempt, and a question closes when its job goes on.

No verdict depends on speed: leases end when the trial advances the server's clock, and a short timeout may fire or
not. A seed fixes the programs and the kinds of interruption, but not how they interleave, so a failure can take several
runs to repeat.

To add a construct, add it to the grammar of `language.compositions`. A new kind of node also needs a case in the
oracle, in both interpreters and in `language.source`. A program must be correct by the manual at any speed, so add any
limit to `language.rules`. Before you commit it, run new seeds in the simulator, and
`pytest tests/generator -n 1 --pauses 2`.
"""
