"""The modules under which `once` keys know the SDK's own classes and functions.

A key can depend on the class of an argument, such as a `RunEvent`, and on the functions that a closure holds. If their
modules changed, finished work would run again. So when a public name moves, add its former module here.
"""

_NAMES_BY_MODULE = {
    "_operations.acquire": "AsyncLease BlockingLease LeaseView",
    "_operations.billing.charges": "report_cost report_units",
    "_operations.consuming.delays": "RetryLater",
    "_operations.streams.choices": "StreamContent",
    "_session.lease": "LeaseState",
    "handles.diagnostics": "DiagnosticsAPI",
    "handles.events": "EventsAPI",
    "handles.requirements": "BudgetRequirement TaskRequirements UnitsRequirement",
    "handles.reservations": "BlockingBudgetReservation BudgetReservation",
    "signals": "Signal",
    "units": "from_minor to_minor",
    "verbs.budget": "BudgetContext BudgetVerbs",
    "verbs.calls.through": "acall_through call_through",
    "verbs.capacity.limit": "LimitContext LimitVerbs",
    "verbs.capacity.slots": "SlotsVerbs",
    "verbs.context": "RunContext RunInfo context",
    "verbs.durable.asking": "QuestionVerbs aask ask",
    "verbs.durable.fake_failure": "failure",
    "verbs.durable.fake_job": "EmittedEvent FakeJob job",
    "verbs.durable.steps": "areceive areceive_any job_started_at job_version receive receive_any step",
    "verbs.events": "RunEvent",
    "verbs.job_status": "JobStatus WaitsFor",
    "verbs.job_steps": "JobStep StepContent ToolCall",
    "verbs.jobs": "Job Question",
    "verbs.once.decorator": "OnceFunction",
    "verbs.queues.decorators": "QueueVerbs",
    "verbs.queues.failures": "Failure",
    "verbs.queues.queue": "Queue",
    "verbs.queues.replay_check": "ReplayProblem ReplayReport",
    "verbs.queues.retries": "Backoff",
    "verbs.queues.waiting_jobs": "WaitingJob",
    "verbs.runs": "Verbs",
    "verbs.setup": "SetupVerbs",
    "verbs.streams.own_parts": "part",
    "verbs.streams.pieces": "Piece",
    "verbs.streams.sse": "SseBody sse",
    "verbs.timing": "TimingVerbs",
    "verbs.watching": "RunState RunStatus Waiting WatchVerbs WorkerStatus",
}

STORED_MODULES = {name: f"runstate.{module}" for module, names in _NAMES_BY_MODULE.items() for name in names.split()}
