"""Deterministic simulation of a cluster: real replicas in one process, on virtual time.

One seed determines the workload and all faults, so a failure replays exactly. `make simulate SEEDS=1000 SEED_FROM=1`
runs a sweep and reports how often each fault occurred, including those that never did.

The simulation checks that:

- No message claims more than its sender's disk holds, each term has one leader, and digests match at equal indexes.
- Reads and writes are ordered after every response that preceded them.
- Every acknowledged operation is in the log once with the reported outcome, and no rejected one is.
- A claim has one holder at a time and no generation repeats, a `once` key has one result, and a retry through another
  node gets the same response.
- A leader appends a membership change only after it has applied the previous one. A node exits as removed only if it
  was, and every removed node that knows a member does.
- Work resumes within a bounded time after all faults heal, and continues without needless elections when one more node
  then fails.

Every fourth seed also adds and removes members (`faults.membership`), with between one and seven voters.

`harness.single_node` drives one node frame by frame. `mutants` breaks one rule at a time, to test the tests.
"""
