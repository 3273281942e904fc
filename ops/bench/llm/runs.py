"""Run the agents against the loopback provider, with or without a cluster."""

import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from decimal import Decimal

import msgspec

import runstate
from chaos.harness.local_cluster import local_cluster
from chaos.testbed.llm_provider import Behavior, Provider
from ops.bench.framework.paths import ROOT
from ops.bench.llm.results import Keys, Ledger, Metered, Traffic
from ops.bench.llm.workload import METER, PER_CUSTOMER, PER_REQUEST, Assignment, ProcessReport, Workload
from runstate_api.cli.client.env_file import SPACE_ID

_SAMPLE_SECONDS = 0.25
_TIMEOUT_SECONDS = 600


def run_uncoordinated(workload: Workload) -> Traffic:
    """Run the agents with only the OpenAI client's own retries."""
    with _provider(workload) as provider:
        return _run_agents(workload, provider, None, {}, lambda: None)


def run_metered(workload: Workload) -> Metered:
    """Run the agents with the meter on three nodes, and kill the leader after half of the calls."""
    with local_cluster(3) as cluster, _provider(workload) as provider:
        environment = cluster.environment
        endpoints = [node.url for node in cluster.nodes]
        with runstate.Runstate(api_key=cluster.api_key, space_id=environment[SPACE_ID], endpoints=endpoints) as client:
            budget = client.scope(client.run_id()).budget(METER)
            peak_committed = Decimal(0)
            streams_at_kill: int | None = None

            def read_ledger() -> Ledger:
                nonlocal peak_committed
                status = budget.status()
                spent, reserved = Decimal(status["spent"]), Decimal(status["reserved"])
                peak_committed = max(peak_committed, spent + reserved)
                return Ledger(Decimal(status["limit"]), spent, reserved, peak_committed)

            def sample() -> None:
                nonlocal streams_at_kill
                if streams_at_kill is None and provider.stats()["calls"] >= workload.calls / 2:
                    cluster.kill_leader()
                    streams_at_kill = provider.stats()["open"]
                with suppress(runstate.NotFoundError):  # the first call creates the budget
                    read_ledger()

            traffic = _run_agents(workload, provider, workload.budget(), environment, sample)
            customers, requests = (_read_keys(client, name, provider.bills) for name in (PER_CUSTOMER, PER_REQUEST))
            return Metered(traffic, read_ledger(), streams_at_kill or 0, customers, requests)


def _read_keys(client: runstate.Runstate, budget: str, bills: Mapping[str, Decimal]) -> Keys:
    keys = client.budgets.keys(budget)
    exact = [key for key in keys if Decimal(key["spent"]) == bills.get(key["name"]) and not Decimal(key["reserved"])]
    return Keys(Decimal(keys[0]["limit"]), len(exact), max(Decimal(key["spent"]) for key in keys))


@contextmanager
def _provider(workload: Workload) -> Iterator[Provider]:
    with Provider(rpm=workload.rpm, tpm=workload.tpm) as provider:
        provider.configure(chunk_delay_seconds=Behavior.tokens_per_chunk / workload.tokens_per_second)
        yield provider


def _run_agents(
    workload: Workload,
    provider: Provider,
    budget: Decimal | None,
    environment: Mapping[str, str],
    sample: Callable[[], None],
) -> Traffic:
    """Start all agents at once, and call `sample` regularly until their processes have exited."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("RUNSTATE_", "OPENAI_"))}
    with ExitStack() as stack:
        processes = []
        for number in range(workload.processes):
            assignment = msgspec.json.encode(Assignment(workload, number, provider.url, budget)).decode()
            process = subprocess.Popen(
                [sys.executable, "-m", "ops.bench.llm.agents", assignment],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                cwd=ROOT,
                env={**inherited, **environment, "NO_PROXY": "127.0.0.1", "no_proxy": "127.0.0.1"},
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        for process in processes:
            _read_line(process)
        started_at = time.monotonic()
        for process in processes:
            assert process.stdin is not None
            process.stdin.close()
        while any(process.poll() is None for process in processes):
            if time.monotonic() - started_at > _TIMEOUT_SECONDS:
                raise TimeoutError(f"the agents did not finish within {_TIMEOUT_SECONDS} s: {provider.stats()}")
            sample()
            time.sleep(_SAMPLE_SECONDS)
        reports = [msgspec.json.decode(_read_line(process), type=ProcessReport) for process in processes]
    stats = provider.stats()
    return Traffic(
        completed=sum(report.completed for report in reports),
        errors=dict(sum((Counter(report.errors) for report in reports), Counter[str]())),
        seconds=max(report.finished_at for report in reports) - started_at,
        requests=stats["requests"],
        rate_limited=stats["rate_limited"],
        tokens=stats["input_tokens"] + stats["output_tokens"],
        bill=provider.bill,
        peak_streams=stats["peak_open"],
    )


def _read_line(process: subprocess.Popen[bytes]) -> bytes:
    assert process.stdout is not None
    if not (line := process.stdout.readline()):
        raise ChildProcessError(f"an agent process exited with status {process.wait()}; see its error output")
    return line
