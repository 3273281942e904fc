"""Example user programs that tests run as subprocesses or type-check."""
