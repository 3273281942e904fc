"""The durable jobs that each release has parked or exported, which every later SDK must resume or replay.

`VERSION.zip` is written once, by `python -m tests.sdk.durable.released` at the release's commit. Never change it. It
contains the programs too, so an edit to those in `python/` and `typescript/` affects only the next archive.
`VERSION-2.zip` adds scenarios that the first archive of its release lacks.

| File in the archive | Contents |
| --- | --- |
| `*.py`, `*.mjs`, `calls.json` | The handlers, and the model calls that they make |
| `WORKER.backup` | The server's state after the worker died |
| `WORKER.NAME.job` | An exported job, from 0.7.0 on |
| `WORKER.json` | The server's address, the worker's report, and that release's results of the jobs and replays |
| `payloads/` | The payload store of all workers, from 0.5.0 on |
| `commit` | The commit whose SDKs and server recorded them |

A backup keeps every ID, as an upgrade does. An export does not, so `imports.py` does not compare all scenarios.

A stored program cannot be repaired. A scenario must therefore resume even if a process is frozen for five seconds, and
should not report the wording of the SDK's messages.
"""
