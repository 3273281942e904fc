"""The steps of the demo: start a cluster and workers, submit jobs, inject two faults, and collect the evidence."""

import asyncio
import os
import time
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

import runstate
from runstate_api.cli.client.readiness import probe
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.demo import workload
from runstate_api.cli.demo.checks import Evidence, Failover, Result
from runstate_api.cli.demo.display import Display
from runstate_api.cli.demo.processes import Processes, worker_program
from runstate_api.cli.demo.records import CallStarted, read_records
from runstate_api.cli.local.directory import LocalCluster, Member
from runstate_api.cli.local.provisioning import prepare
from runstate_api.cli.local.up import node_program

POLL_SECONDS = 0.1
# The demo gives up on a step that makes no progress for this long. It is generous, for machines under heavy load.
STALL_SECONDS = 90.0


async def run_scenario(local: LocalCluster, processes: Processes, display: Display) -> Evidence:
    """Run the demo and return what it observed. The caller stops the processes. Raises CommandError."""
    display.step(f"Starting {local.nodes} nodes in {local.directory}")
    for member in local.members:
        processes.start(node_program(member.id, member.config_path, member.log_path))
    try:
        environment = await asyncio.wait_for(prepare(local, lambda line: None), STALL_SECONDS)
    except TimeoutError:
        raise CommandError(f"the demo's cluster did not become ready within {STALL_SECONDS:g} s") from None
    display.step(f"The cluster is ready; the leader is {await _find_leader(local.members)}")
    os.environ.update(environment, RUNSTATE_RUN=workload.RUN)  # for this client and the workers
    try:
        async with runstate.AsyncRunstate(holder="demo") as client:
            run = await client.scopes.join(workload.RUN)
            return await _Scenario(local, processes, display, client, run).play()
    except runstate.RunstateError as error:
        raise CommandError(f"a request to the demo's cluster failed: {error}") from None


class _Scenario:
    """The part of the demo that runs against a ready cluster."""

    def __init__(
        self,
        local: LocalCluster,
        processes: Processes,
        display: Display,
        client: runstate.AsyncRunstate,
        run: runstate.ScopeHandle,
    ) -> None:
        self._members = local.members
        self._records_directory = local.directory / "workers"
        self._processes = processes
        self._display = display
        self._client = client
        self._run = run
        self._workers = [f"worker-{number}" for number in range(1, workload.WORKERS + 1)]
        self._job_of_task: dict[str, int] = {}
        self._cursor: str | None = None
        self._succeeded: list[str] = []  # one task ID per `task.succeeded` event
        self._redeliveries = 0
        self._worker_killed = False
        self._failover: Failover | None = None

    async def play(self) -> Evidence:
        await self._start_work()
        await self._follow_work()
        # A worker that stops gracefully settles its charges first, so the records and the budget are final after this.
        await self._processes.stop(self._workers)
        return await self._collect_evidence()

    async def _start_work(self) -> None:
        await self._client.mailboxes.ensure(workload.QUEUE)
        await self._client.quotas.ensure(
            workload.QUOTA,
            units_per_window=workload.CALLS_PER_WINDOW,
            window_seconds=workload.WINDOW_SECONDS,
            mode="SLIDING",
        )
        await self._client.budgets.ensure(workload.BUDGET, currency="USD", scale=2, limit=workload.BUDGET_USD)
        self._records_directory.mkdir()
        for name in self._workers:
            self._processes.start(worker_program(name, self._records_directory))
        self._display.step(
            f"Starting {len(self._workers)} workers that share {workload.CALLS_PER_WINDOW} calls per "
            f"{workload.WINDOW_SECONDS} s and a ${workload.BUDGET_USD} budget"
        )
        queue = self._run.mailbox(workload.QUEUE)
        for job in range(1, workload.JOBS + 1):
            ticket = await queue.submit(job, key=f"job-{job}")
            self._job_of_task[ticket.id] = job
        self._display.step(
            f"Submitted {workload.JOBS} durable jobs with {workload.CALLS_PER_JOB} simulated model calls each"
        )

    async def _follow_work(self) -> None:
        """Inject the faults, and wait until every job has a result or the work stalls."""
        total = len(self._job_of_task)
        done, progressed_at = 0, time.monotonic()
        while done < total:
            await asyncio.sleep(POLL_SECONDS)
            await self._read_events()
            if len(set(self._succeeded)) > done:
                done, progressed_at = len(set(self._succeeded)), time.monotonic()
                self._display.progress(done, total)
            elif time.monotonic() - progressed_at > STALL_SECONDS:
                self._display.step(f"No job has finished for {STALL_SECONDS:g} s; giving up")
                return
            if not self._worker_killed:
                self._kill_stuck_worker()
            elif self._failover is None and done >= total // 2:
                self._failover = await self._kill_leader()

    async def _read_events(self) -> None:
        """Read the cluster's event log up to its end."""
        while True:
            page = await self._client.events.list(cursor=self._cursor, limit=1000)
            self._cursor = page["nextCursor"]
            for event in page["events"]:
                self._handle_event(event)
            if not page.get("more"):
                return

    def _handle_event(self, event: dict[str, Any]) -> None:
        task_id = event["aggregate"]["id"]
        if event["type"] == "task.succeeded":
            self._succeeded.append(task_id)
        elif event["type"] == "task.lapsed":
            self._display.step(f"The lease on job {self._job_of_task[task_id]} expired")
        elif event["type"] == "task.started" and (attempt := event["payload"]["attempt"]) > 1:
            self._redeliveries += 1
            self._display.step(f"Job {self._job_of_task[task_id]} was redelivered (attempt {attempt})")

    def _kill_stuck_worker(self) -> None:
        """Kill the worker whose model call is stuck, if that call has started."""
        for record in read_records(self._records_directory):
            if isinstance(record, CallStarted) and record.stuck:
                self._processes.kill(record.worker)
                self._worker_killed = True
                self._display.step(
                    f"SIGKILL {record.worker}, which is in call {record.call} of job {record.job} "
                    f"and has a {workload.LEASE_SECONDS} s lease"
                )

    async def _kill_leader(self) -> Failover:
        """Kill the leader, and measure the time until the cluster acknowledges a write. The node stays down."""
        old_leader = await _find_leader(self._members)
        self._display.step(f"SIGKILL {old_leader}, the leader")
        killed_at = time.monotonic()
        self._processes.kill(old_leader)
        await self._processes.stop([old_leader])  # once it has exited, only a new leader can commit the write
        await self._client.scopes.create()
        seconds = time.monotonic() - killed_at
        new_leader = await _find_leader([member for member in self._members if member.id != old_leader])
        self._display.step(f"{new_leader} is the new leader; writes resumed after {seconds:.2f} s")
        return Failover(old_leader, new_leader, seconds)

    async def _collect_evidence(self) -> Evidence:
        await self._read_events()
        tasks = await asyncio.gather(*(self._run.task(task_id).status() for task_id in self._succeeded))
        budget = await self._run.budget(workload.BUDGET).status()
        return Evidence(
            jobs=list(self._job_of_task.values()),
            results=[Result(self._job_of_task[task["id"]], task.get("outcome")) for task in tasks],
            redeliveries=self._redeliveries,
            records=read_records(self._records_directory),
            spent_usd=Decimal(budget["spent"]),
            reserved_usd=Decimal(budget["reserved"]),
            failover=self._failover,
        )


async def _find_leader(members: Sequence[Member]) -> str:
    """Wait until one of these nodes is the leader, and return its ID. Raises CommandError."""
    deadline = time.monotonic() + STALL_SECONDS
    while time.monotonic() < deadline:
        probes = await asyncio.gather(*(asyncio.to_thread(probe, member.url) for member in members))
        if leaders := [found.body for found in probes if found.body.get("role") == "leader"]:
            return str(max(leaders, key=lambda status: status["term"])["node"])
        await asyncio.sleep(POLL_SECONDS)
    raise CommandError(f"the demo's cluster elected no leader within {STALL_SECONDS:g} s")
