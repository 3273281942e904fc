"""SDK workloads, one module each. `work` performs one round, and `check` yields the violations of an invariant.

`work` runs in several worker processes at once, which the faults kill and pause.
"""
