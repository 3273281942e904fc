"""What the part `features` measures. A feature's name is that of its function in each interface's program."""

from collections.abc import Sequence
from dataclasses import dataclass

# Labels by the interface's name, which is also that of its program.
INTERFACES = {"sync_python": "Python", "async_python": "async Python", "typescript": "TypeScript", "command": "command"}
_SYNC, _ASYNC, _TYPESCRIPT, _COMMAND = INTERFACES
_SDKS = (_SYNC, _ASYNC, _TYPESCRIPT)


@dataclass(frozen=True)
class Case:
    """A feature at one size.

    Attributes:
        label: What one round does, with `{}` for the size.
        metric: The one metric that a large case reports.
    """

    feature: str
    label: str
    size: int
    interfaces: Sequence[str] = _SDKS
    metric: str = ""


# Each runs at this size, and at ten times that.
USUAL = [
    Case("send", "Send {} jobs", 10),
    Case("gather", "Gather {} jobs", 30),
    Case("subagents", "Run a lead with {} sub-agents", 10),
    Case("steps", "Run a job of {} steps", 10),
    Case("turns", "Run an agent of {} turns", 4),
    Case("resume", "Resume an agent of {} turns", 8),
    Case("stream", "Stream and read an answer of {} tokens", 300),
    Case("sse", "Serve {} parts in the format `ai-sdk`", 100),
    Case("messages", "Send a job {} messages", 8),
    Case("questions", "Answer a question of each of {} jobs", 4),
    Case("check_replay", "Check the replay of {} jobs", 8),
    Case("failed", "List {} failed jobs", 100, (*_SDKS, _COMMAND)),
    Case("once", "Call `once` with {} new keys", 10),
    Case("claims", "Take and release {} claims", 10),
    Case("quotas", "Make {} calls with a slot and a rate limit", 10),
    Case("budgets", "Make {} calls with a budget", 10),
    Case("events", "Emit and read {} events", 10),
    Case("timers", "Sleep on {} timers that are due", 5),
    Case("barriers", "Pass {} barriers", 5),
    Case("runs", "Create {} runs, and stop their parent", 10),
    Case("values", "Run a job that takes and returns {} records", 50),
    Case("payloads", "The same through a payload store, {} records", 1000),
    Case("jobs", "List {} jobs", 100, [_COMMAND]),
    Case("explain", "Explain a run of {} jobs", 100, [_COMMAND]),
    Case("backup", "Back up {} jobs", 100, [_COMMAND]),
    Case("export", "Export {} jobs", 100, [_COMMAND]),
    Case("meter", "Meter a program that makes {} model calls", 5, [_COMMAND]),
]

# Each has been slow in some release.
LARGE = [
    Case("resume", "Time to resume {} turns that end at 400 kB", 500, [_ASYNC, _TYPESCRIPT], "wall"),
    Case("send_model", "CPU to send five pydantic models of {} rows (56 kB)", 500, [_SYNC], "client"),
    Case("return_model", "CPU to return five such models from `once`", 500, [_SYNC], "client"),
    Case("once_model", "CPU of five `once` hits with such a model as the argument", 500, [_SYNC], "client"),
    Case("startup", "Time to start and import the SDK", 1, [_TYPESCRIPT], "wall"),
    Case("mcp_check", "CPU of `mcp check` for {} paths and 1,000 locks", 3000, [_COMMAND], "client"),
    Case("mcp_lock", "Log entries of an MCP `lock` of {} files", 200, [_COMMAND], "entries"),
    Case("failed", "Reads of `queue.failed()` with {} jobs", 10_000, [_SYNC], "requests"),
    Case("ag_ui", "CPU to resume an `ag-ui` stream of {} tool turns", 500, [_ASYNC], "client"),
    Case("ag_ui", "CPU to resume an `ag-ui` stream of {} tool turns", 2000, [_ASYNC], "client"),
]

FEATURES = list(dict.fromkeys(case.feature for case in (*USUAL, *LARGE)))
