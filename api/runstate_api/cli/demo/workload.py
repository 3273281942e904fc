"""The names and sizes that the scenario and the workers share."""

from decimal import Decimal

NODES = 3
WORKERS = 4
JOBS = 60
CALLS_PER_JOB = 2

RUN = "demo"
QUEUE = "documents"
LEASE_SECONDS = 5  # the shortest lease that `runstate.queue` allows

QUOTA = "model-api"
CALLS_PER_WINDOW = 10
WINDOW_SECONDS = 1

BUDGET = "model-spending"
BUDGET_USD = Decimal("1.00")
RESERVE_USD = Decimal("0.002")

# This job's last model call hangs the first time, so the killed worker always has a finished call and an open one.
STUCK_JOB = 15
