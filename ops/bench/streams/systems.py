"""Start a system with one worker and one reading process, and run answers on it."""

import itertools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from chaos.harness.local_cluster import LocalCluster, deployed_election_timeout_ms, local_cluster
from chaos.testbed.llm_provider import Provider
from ops.bench.framework.cpu import cpu_seconds
from ops.bench.framework.memory import memory_bytes
from ops.bench.jobs.processes import Program, caller_and_worker
from ops.bench.jobs.programs.answers import TOKEN_SECONDS, Answer
from ops.bench.peers.postgres import postgres_server

_TOKEN_CHARACTERS = 5
_WARM_UP_ANSWERS = 20
_SPREAD_SECONDS = 1.0  # over which the answers of a load begin
_MARGIN_SECONDS = 1.0  # from the last answer's start to the window, and from the window to the first answer's end
_LEAD_SECONDS = 0.1
_REQUEST_LEAD_SECONDS = 0.02  # for each answer, so that all calls are open before their first tokens are due
_SETTLE_SECONDS = 0.8  # the nodes write new records to their snapshots up to half a second later

Counters = Mapping[str, Callable[[], float]]

_runs = itertools.count()


@dataclass(frozen=True)
class System:
    """A system's running processes. The mock runs in this process. Each method fails unless all texts are exact."""

    server_pids: Sequence[int]
    reader: Program
    worker: Program
    provider: Provider

    def warm_up(self) -> None:
        """Declare the queue, open connections and import what the first call needs."""
        began = self._start(self._answers(_WARM_UP_ANSWERS, 10, over_http=True))
        self._ask_reader("finish", began, began, began + 1)

    def hold(
        self, count: int, seconds: float, *, over_http: bool, counters: Counters | None = None
    ) -> dict[str, float]:
        """Keep `count` answers in progress for a window of `seconds`.

        Returns the metrics of `Readers.finish`, each role's CPU in percent of a core, and the rate of each counter.
        """
        tokens = round((_SPREAD_SECONDS + 2 * _MARGIN_SECONDS + seconds) / TOKEN_SECONDS)
        began = self._start(self._answers(count, tokens, over_http=over_http, spread_seconds=_SPREAD_SECONDS))
        opens = began + _SPREAD_SECONDS + _MARGIN_SECONDS
        cpu = {**self._cpu_counters(), **({"mock": time.process_time} if over_http else {})}
        counters = {**(counters or {}), **cpu}
        before = _read_at(opens, counters)
        after = _read_at(opens + seconds, counters)
        rates = {name: (after[name][0] - value) / (after[name][1] - at) for name, (value, at) in before.items()}
        percents = {name: 100 * rates[name] for name in cpu}
        return rates | percents | self._ask_reader("finish", began, opens, opens + seconds)

    def write_long(self, count: int, tokens: int, token_characters: int, *, stop: bool = False) -> dict[str, float]:
        """Return each role's CPU microseconds per kB of text, and the MB by which a node and the reader have grown.

        With `stop`, the readers stop after their first piece, and continue after the memory has been measured.
        """
        answers = self._answers(count, tokens, over_http=False, token_characters=token_characters)
        memory = {pid: memory_bytes(pid) for pid in (*self.server_pids, self.reader.pid)}
        began = self._start(answers, stop=stop)
        before = {name: read() for name, read in self._cpu_counters().items()}
        self.worker.ask("wait_running", answers[0].run, 0)
        time.sleep(_SETTLE_SECONDS)
        grown = {pid: (memory_bytes(pid) - size) / 1e6 for pid, size in memory.items()}
        self._ask_reader("wait_read")
        kilobytes = count * tokens * token_characters / 1000
        values = {name: 1e6 * (read() - before[name]) / kilobytes for name, read in self._cpu_counters().items()}
        self._ask_reader("finish", began, began, time.monotonic())
        return values | {"reader_mb": grown[self.reader.pid], "node_mb": max(grown[pid] for pid in self.server_pids)}

    def _answers(
        self,
        count: int,
        tokens: int,
        *,
        over_http: bool,
        spread_seconds: float = 0.0,
        token_characters: int = _TOKEN_CHARACTERS,
    ) -> list[Answer]:
        run = next(_runs)
        url = self.provider.url if over_http else ""
        return [
            Answer(run, each, tokens, token_characters, spread_seconds * each / count, url) for each in range(count)
        ]

    def _start(self, answers: Sequence[Answer], *, stop: bool = False) -> float:
        lead_seconds = _LEAD_SECONDS + sum(_REQUEST_LEAD_SECONDS for answer in answers if answer.provider_url)
        self._ask_reader("send", answers, stop)
        return float(self.worker.ask("start", answers[0].run, len(answers), lead_seconds, needs=self.reader).result)

    def _ask_reader(self, command: str, *arguments: object) -> dict[str, float]:
        return dict(self.reader.ask(command, *arguments, needs=self.worker).result or {})

    def _cpu_counters(self) -> Counters:
        pids = {"servers": self.server_pids, "worker": [self.worker.pid], "reader": [self.reader.pid]}
        return {name: partial(cpu_seconds, each) for name, each in pids.items()}


def _read_at(moment: float, counters: Counters) -> dict[str, tuple[float, float]]:
    """Return each counter's value with the time of its reading, which can be late on a saturated machine."""
    time.sleep(max(0, moment - time.monotonic()))
    return {name: (read(), time.monotonic()) for name, read in counters.items()}


@contextmanager
def three_nodes() -> Iterator[LocalCluster]:
    shortest, longest = deployed_election_timeout_ms()
    with local_cluster(3, options={"election_timeout_ms": f"{shortest},{longest}"}) as cluster:
        yield cluster


@contextmanager
def runstate_on(cluster: LocalCluster) -> Iterator[System]:
    with _system("answers_with_runstate", cluster.pids(), [], cluster.environment) as system:
        yield system


@contextmanager
def runstate_system() -> Iterator[System]:
    with three_nodes() as cluster, runstate_on(cluster) as system:
        yield system


@contextmanager
def dbos_system() -> Iterator[System]:
    with postgres_server() as postgres, _system("answers_with_dbos", postgres.pids, [postgres.url], {}) as system:
        yield system


@contextmanager
def _system(
    module: str, server_pids: Sequence[int], arguments: Sequence[str], environment: Mapping[str, str]
) -> Iterator[System]:
    with Provider() as provider, caller_and_worker(module, arguments, environment=environment) as (reader, worker):
        system = System(server_pids, reader, worker, provider)
        system.warm_up()
        yield system
