"""The benchmark parts. Each is a module with a function `measure(bench: Bench) -> list[Figure]`."""

# Modules by part name, in the order of the published pages. They are imported on demand, because they need the
# client libraries of other systems.
PARTS = {
    "turns": "ops.bench.parts.turns",
    "calls": "ops.bench.parts.calls",
    "jobs": "ops.bench.jobs.part",
    "durable": "ops.bench.parts.durable",
    "batch": "ops.bench.batch.part",
    "streams": "ops.bench.streams.part",
    "service": "ops.bench.service.part",
    "features": "ops.bench.features.part",
    "tasks": "ops.bench.parts.tasks",
    "claims": "ops.bench.parts.claims",
    "finished": "ops.bench.parts.finished",
    "failover": "ops.bench.parts.failover",
    "agents": "ops.bench.agents.part",
}
