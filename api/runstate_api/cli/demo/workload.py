"""The names and sizes that the scenario and the workers share."""

from decimal import Decimal

NODES = 3
WORKERS = 4
JOBS = 120

RUN = "demo"
QUEUE = "documents"
LEASE_SECONDS = 5  # the shortest lease that `runstate.queue` allows

QUOTA = "model-api"
CALLS_PER_WINDOW = 10
WINDOW_SECONDS = 1

BUDGET = "model-spending"
BUDGET_USD = Decimal("1.00")
RESERVE_USD = Decimal("0.002")

# The first model call for this job never returns, so the demo always kills a worker in the middle of a call.
STUCK_JOB = 30
