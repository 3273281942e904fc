"""Every public name and option of the Python SDK is used by generated handlers, or is excluded with a reason.

The names come from introspection. To learn which are used, the test draws programs, runs enough of them in the
simulator to have every kind of node with each of its options, and records what the `interpreter` gets from the SDK.
An option counts only for its own function, and only with a value other than its default. `ask` also stands for `aask`.

`tests/typescript/test_agreement.py` compares these names with those of the TypeScript SDK.
"""

import inspect
import os
import re
import sys
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

import pytest

from tests.generator.language.notation import defaults_of, write
from tests.generator.language.programs import STYLES, walk
from tests.generator.traces import draw_program
from tests.sdk_simulation.runner import Runner
from tests.sdk_simulation.scenarios import BOOKING, Scenario

pytestmark = pytest.mark.slow

SEEDS = {style: range(1500 if style == "compositions" else 200) for style in STYLES}
COMMON_OPTIONS = ("part", "queued", "takes", "follow")  # which do the same for any kind of node
CONSTRUCTED = ("Backoff", "Meter", "NonRetryableError", "RetryLater")  # the classes that a handler's module calls

# Each reason, with the names to which it applies. `f|g(a,b)` is short for `f(a) f(b) g(a) g(b)`.
MISSING = {
    "A recorded offer: tests/sdk/durable/other_jobs/test_offers.py": "Job.offer",
    "A fork, which is another job and not a replay of the same: tests/sdk/durable/test_forks.py": "Job.fork",
    "Results outside the history: tests/sdk/durable/history/test_stored_values.py": "configure(payload_store)",
    "A model call that waits for its meter's limits: tests/sdk/durable/model_calls/test_model_calls.py": (
        "Meter(rpm,tpm,input_tpm,output_tpm,concurrency,timeout,models)"
    ),
    "An unrecorded wait for other callers: tests/sdk/durable/test_checks.py": "together",
    "An attempt that times out. For plain jobs: tests/sdk/queues/worker/test_ended_attempts.py": "agent|queue(timeout)",
    "A step that keeps its fallback at a cap: tests/sdk/durable/model_calls/test_caps.py": "agent(fail_at_cap)",
    "Requirements that apply again when a job resumes: tests/sdk/durable/other_jobs/test_waiting_parents.py": (
        "agent|queue(limit,budget)"
    ),
    "Options of a recorded send. For a producer's: tests/sdk/durable/test_steps.py": "Queue.send(delay) Job.send(key)",
    "A result that must stay within a run: tests/sdk/durable/other_jobs/test_job_handles.py": "Queue.job(within)",
    "The replay that checks a history: tests/sdk/durable/test_checks.py": "check_replay serve(check_replay)",
    "Each replay repeats these outside a step. Only an operator does them: tests/generator/operators.py": (
        "Job.retry(from_step) Job.wake Queue.retry_failed Question.answer WaitingJob.answer"
    ),
    "A run that ends under its jobs. For plain jobs: tests/sdk/runs/test_use.py": (
        "stop finish child(deadline) RunContext.signal Signal"
    ),
    "A result that a replay may not find again. For plain calls: tests/sdk/runs/test_use.py": (
        "once(ttl) OnceFunction.forget"
    ),
    "Calls that the meter must recognize, or not record: tests/sdk/durable/model_calls/test_unrecorded_calls.py": (
        "Meter.call Meter.endpoint Meter.attach Meter.instrument Meter.uninstrument Meter(unmetered) MeteredCall"
    ),
}
EXCLUDED = {f"Missing from the generator. {reason}": names for reason, names in MISSING.items()} | {
    "The interpreter takes these from a trial's settings, which tests/generator/trial.py changes on real processes.": (
        "agent|queue(backoff,lease,replay_timeout,version) step(backoff) once|slots(lease) configure(timeout)"
    ),
    "These are the low-level API of handles, whose calls no history records.": "handles Runstate.scope",
    "The SDK raises these errors, and a handler can only catch or classify them.": """
        AuthError BarrierCancelledError BudgetExceededError ConfigError ConflictError CursorExpiredError
        DeadlineExceededError DeadlockError DivergedError InternalError LeaseLostError NotFoundError OnceFailedError
        OperationsExhaustedError RateLimitError ResourceExhaustedError ResultTooLargeError RunstateError
        ScopeCancelledError StoppedError TaskFailedError TimeoutError UnavailableError UnsupportedError ValidationError
        is_runstate_error map_error refusal_of
    """,
    "These only read, and no history records them.": """
        events question questions run_id spent sse status Job.events Job.questions Job.status Job.steps Job.stream
        Job.cost Job.export Queue.failed Queue.jobs Queue.questions Queue.waiting
    """,
    "These are data that the SDK returns, or conversions of it.": """
        Config FoundJob JobStatus Piece ReplayProblem ReplayReport RunEvent RunState RunStatus RunInfo.id RunInfo.name
        RunInfo.tags SseBody StepContent StreamContent ToolCall Waiting WaitsFor WorkerStatus
        decimal_to_minor minor_to_decimal Failure.step
        Question.answered_by Question.job Question.job_id Question.label Question.since Question.state Question.step
        Question.until WaitingJob.event WaitingJob.job WaitingJob.label WaitingJob.since WaitingJob.topics
        WaitingJob.until Failure.budget Failure.input Failure.job_id Failure.reason Failure.state
        JobStep.at JobStep.content JobStep.cost JobStep.input_tokens JobStep.kind JobStep.number JobStep.output_tokens
        JobStep.answered_by JobStep.parent JobStep.seconds JobStep.state JobStep.waited_seconds
    """,
    "These belong to a producer or an operator, not to a handler.": "purge run setup Queue.schedule Queue.unschedule",
    "A hook takes the options of `agent`, which the generator uses.": "Queue.on_failure(**options)",
    "These set up a worker's process or its connection, not its handlers.": """
        configure(api_key,base_url,ca_file,discover_nodes,endpoints,holder,proxy,request_timeout_ms,retries,space_id)
        configure(worker) resolve_config serve(concurrency,reuse_threads,shutdown_timeout) Meter(runstate)
        Runstate.close Runstate.holder Runstate.space_id Runstate.with_space
    """,
    "The generator passes these to `agent`, which is a durable queue with other defaults.": """
        queue(durable,fail_at_cap,keep_history,label,non_retryable,outage_grace,partition,pause_after,per_partition)
        queue(slots,stream,thread_pools,ttl,version)
    """,
    "Only a written program has a queue without a grace period: tests/sdk_simulation/test_outages.py": (
        "agent|configure(outage_grace)"
    ),
    "These decide what a call is charged, and not how it is recorded or replayed.": """
        report_cost report_units BudgetContext LimitContext budget(cost,currency,on_expiry,per,scale,warn_at)
        Meter(budgets,estimate,provider,refund,reserve,stopped_streams,stream_usage) child(tags)
    """,
    "These only vary a wait for capacity, which no history records.": """
        budget|take(timeout) slots|take(key,units) limit(cost,key,max,mode,per,timeout,units)
    """,
    "These only change the order of jobs, or the delays between attempts.": "Backoff Queue.send|Queue.gather(priority)",
    "These change which calls share a result, or how often it is tried. The generator has equal and unequal calls.": (
        "agent|queue(key) once(attempts,ignore)"
    ),
    "These only add data to an event or an error.": "emit(data) Job.cancel(reason) NonRetryableError(**named)",
    "This only silences a warning about a model's tool calls, and the generator's requests offer no tools.": (
        "agent|queue(repeatable_tools)"
    ),
    "These are other spellings of what the generator uses.": "sleep(until) budget|limit|slots(fn) Meter.transport",
    "A durable job cannot call this.": "Queue.map BatchProgress Row",
    "The SDK's own modules call these, although their names are public.": "Queue.address Queue.task",
}


@pytest.fixture(scope="module")
def survey(tmp_path_factory):
    """Return the public names, and those that are used. The simulator needs a process of its own."""
    path = tmp_path_factory.mktemp("coverage") / "used"
    with patch.dict(os.environ, PYTHONHASHSEED="0"), ProcessPoolExecutor(1, get_context("spawn")) as pool:
        public = pool.submit(run_programs, path).result()
    return public, public & set(path.read_text().split())


def test_each_public_name_is_generated_or_excluded(survey):
    public, used = survey
    missing = {name for name in public - used if not any(covers(each, name) for each in exclusions())}
    assert sorted(missing) == [], "use these in the generator, or add them to EXCLUDED"


def test_no_exclusion_is_stale(survey):
    public, used = survey
    gone = [each for each in exclusions() if not any(covers(each, name) for name in public)]
    generated = [each for each in exclusions() if any(covers(each, name) for name in used)]
    assert gone == [], "the SDK no longer has these, so remove them from EXCLUDED"
    assert generated == [], "the generator uses these, so remove them from EXCLUDED"


def test_the_reasons_name_existing_files():
    paths = re.findall(r"tests/\S+\.py", " ".join(EXCLUDED))
    assert [path for path in paths if not (Path(__file__).parents[2] / path).exists()] == []


def exclusions():
    for word in " ".join(EXCLUDED.values()).split():
        names, _, options = word.removesuffix(")").partition("(")
        for name in names.split("|"):
            yield from (f"{name}({option})" for option in options.split(",")) if options else [name]


def covers(exclusion, name):
    """The exclusion of a class covers its members, and that of a function covers its options."""
    return name == exclusion or name.startswith((f"{exclusion}.", f"{exclusion}("))


# ---------------------------------------------------------------------- in the simulator's process


def run_programs(path):
    """Append each name that the handlers use to a file, and return all public names."""
    runner = Runner()
    surfaces = [Surface(modules["runstate"], path) for modules in runner._copies]
    for mode in ("async", "threads"):
        for scenario in covering_scenarios(mode):
            runner.run(scenario)
    return surfaces[0].names


def covering_scenarios(mode):
    """Yield a few drawn programs that have all the shapes of the others."""
    drawn = [(style, draw_program(style, str(seed), mode)) for style in STYLES for seed in SEEDS[style]]
    yield Scenario(mode, "agent(send(agent(raise_(outage='fatal')), retry()))")  # only a failure reaches `Job.retry`
    yield Scenario(mode, "agent(model())", ((1, "deploy"),))
    yield Scenario(mode, BOOKING)
    shapes = [set(shapes_in(program)) for _, program in drawn]
    while any(shapes):
        best = max(range(len(drawn)), key=lambda at: len(shapes[at]))
        style, program = drawn[best]
        yield Scenario(mode, write(program), style=style)
        shapes = [each - shapes[best] for each in shapes]


def shapes_in(program):
    for node in walk(program):
        kind = node["kind"]
        yield kind
        for name, default in defaults_of(node["kind"]).items():
            value = node.get(name, default)
            yield None if name in COMMON_OPTIONS else kind, name, value if isinstance(value, str) else value == default


class Surface:
    """Lists the public names of one copy of the SDK, and appends to a file those that the interpreter uses."""

    def __init__(self, sdk, path):
        self.names = set()
        self._sdk = sdk
        self._path = path
        self._watched = {}  # the name of each attribute, by the class that has it
        for module in (sdk, sdk.llm):
            module.__class__ = type("WatchedModule", (ModuleType,), {})
            exports = {name: getattr(module, name) for name in module.__all__}
            self._watch(type(module), "", {name: each for name, each in exports.items() if is_function(each)})
            for kind in {each for each in exports.values() if inspect.isclass(each)}:
                self._add_class(kind)

    def _add_class(self, kind):
        is_handle = ".handles." in kind.__module__ or kind.__name__.endswith("API")
        name = f"handles.{kind.__name__}" if is_handle else kind.__name__
        if name in CONSTRUCTED:
            self._add(name, kind.__init__)
            kind.__init__ = self._recording(name, kind.__init__)
        if issubclass(kind, Exception):
            self.names.add(name)
            return
        members = members_of(kind, self._sdk)
        if kind is self._sdk.Runstate:  # the module's functions are the methods of one client
            self._watch(kind, "", {each: members.pop(each) for each in self._sdk.__all__ if each in members})
        self._watch(kind, f"{name}.", members)

    def _watch(self, kind, prefix, members):
        for attribute, member in members.items():
            twin = attribute.removeprefix("async_") if attribute.startswith("async_") else attribute.removeprefix("a")
            name = prefix + (twin if twin in members else attribute)
            self._add(name, member)
            self._watched[kind, attribute] = name
        get = ModuleType.__getattribute__ if issubclass(kind, ModuleType) else object.__getattribute__

        def get_and_record(owner, attribute):
            value = get(owner, attribute)
            if is_called_by_interpreter():
                for name in {self._watched.get((base, attribute)) for base in type(owner).__mro__} - {None}:
                    self._record(name)
                    value = self._recording(name, value) if is_function(value) else value
            return value

        kind.__getattribute__ = get_and_record

    def _add(self, name, member):
        self.names.add(name)
        if is_function(member):
            self.names.update(f"{name}({option})" for option in self._defaults(name, member))

    def _defaults(self, name, function):
        """Return the options of a function with their defaults, including those that it takes as `**options`."""
        defaults = options_of(function)
        if name == "agent":
            defaults = options_of(self._sdk.Runstate.queue) | defaults
            del defaults["durable"], defaults["**options"]
        elif name == "configure":
            defaults = options_of(self._sdk.config.Options)
        return defaults

    def _recording(self, name, function):
        def call(*args, **keywords):
            if is_called_by_interpreter():
                self._record(name)
                given = inspect.signature(function).bind(*args, **keywords).arguments | keywords
                for option, default in self._defaults(name, function).items():
                    if given.get(option.removeprefix("**"), default) != default:
                        self._record(f"{name}({option})")
            return function(*args, **keywords)

        return call

    def _record(self, name):
        with self._path.open("a") as used:
            used.write(f"{name}\n")


def members_of(kind, sdk):
    """Return the public methods, properties and fields of a class, except those of an exported base class."""
    bases = [base for base in kind.__mro__ if base.__module__.startswith("runstate")]
    own = [base for base in bases if base is kind or base.__name__ not in sdk.__all__]
    names = {name for base in own for name in (*vars(base), *inspect.get_annotations(base))}
    return {name: getattr(kind, name, None) for name in names if not name.startswith("_")}


def options_of(function):
    defaults = {}
    for name, parameter in inspect.signature(function).parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD:
            defaults[f"**{name}"] = {}
        elif parameter.default is not parameter.empty:
            defaults[name] = parameter.default
    return defaults


def is_function(value):
    return callable(value) and not inspect.isclass(value) and type(value).__module__ != "typing"


def is_called_by_interpreter():
    """Return whether the interpreter has called this function's caller. The SDK's use of itself does not count."""
    return sys._getframe(2).f_globals["__name__"].startswith("tests.generator.interpreter.")
