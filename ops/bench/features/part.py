"""Time each feature through each interface, at a usual size and at ten times that, and then the large cases."""

import subprocess
import sys
from collections.abc import Callable, Collection
from contextlib import ExitStack
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

from chaos.harness import node_sdk
from ops.bench.features.cases import INTERFACES, LARGE, USUAL, Case
from ops.bench.features.clients import Client, start_client
from ops.bench.framework.figures import Figure
from ops.bench.framework.paths import ROOT
from ops.bench.framework.rounds import OURS, Bench, Rounds

_ROUNDS = 3
_QUICK_SIZE = 3
_TIMES = {"wall": "Time", "client": "Client CPU", "node": "Node CPU"}

type Clients = Callable[[str, str], Client]  # by interface and side


def measure(bench: Bench) -> list[Figure]:
    if "typescript" in (bench.interfaces or INTERFACES):
        node_sdk.ensure_built()
    peers = {commit_of(bench.against): bench.against} if bench.against else {}
    with ExitStack() as stack:
        checkouts = {OURS: ROOT, **peers}
        clients = cache(lambda interface, name: stack.enter_context(start_client(interface, checkouts[name])))
        figures = _usual_figures(bench, clients, peers if bench.features else ())
        for case in _selected(bench, LARGE):
            rounds = _run_case(bench, clients, case, peers)
            unit = "ms" if case.metric in _TIMES else ""
            figures += [_figure(rounds, case, interface, case.metric, unit, peers) for interface in case.interfaces]
    return figures


def _usual_figures(bench: Bench, clients: Clients, peers: Collection[str]) -> list[Figure]:
    """Return a row of the table for each case and interface, and a comparison of its CPU time with each peer."""
    figures = []
    for factor in (1,) if bench.quick else (1, 10):  # small sizes first, because a node keeps what the cases leave
        for usual in _selected(bench, USUAL):
            case = replace(usual, size=factor * usual.size)
            rounds = _run_case(bench, clients, case, peers, warm_up=factor == 1)
            for interface in case.interfaces:
                for metric, title in _TIMES.items():
                    column = title if factor == 1 else f"{title}, {factor}×"
                    values = rounds.figure(column, metric, "ms", ours=f"{interface}, {OURS}").values
                    figures.append(Figure(column, "ms", values, step=_label(usual, interface)))
                if peers:
                    compared = replace(case, label=f"Client CPU: {case.label}")
                    figures.append(_figure(rounds, compared, interface, "client", "ms", peers))
    return figures


def _selected(bench: Bench, cases: list[Case]) -> list[Case]:
    selected = []
    for case in cases:
        interfaces = [name for name in case.interfaces if name in (bench.interfaces or INTERFACES)]
        if interfaces and case.feature in (bench.features or [case.feature]):
            selected.append(replace(case, interfaces=interfaces, size=_QUICK_SIZE if bench.quick else case.size))
    return selected


def _run_case(bench: Bench, clients: Clients, case: Case, peers: Collection[str], warm_up: bool = False) -> Rounds:
    """Set the case up in each of its interfaces and in each checkout, and let them take turns."""
    print(f"  {case.feature}, {case.size}:", file=sys.stderr)
    sides = {
        f"{interface}, {name}": clients(interface, name) for interface in case.interfaces for name in (OURS, *peers)
    }
    for client in sides.values():
        client.program.ask(case.feature, case.size)
        if warm_up and not bench.quick:
            client.measure_round()
    turns = {name: partial(client.measure_round, case.metric) for name, client in sides.items()}
    rounds = bench.alternate(turns, _ROUNDS, is_brief=True)
    for client in sides.values():
        client.program.ask("end")
    return rounds


def _figure(rounds: Rounds, case: Case, interface: str, metric: str, unit: str, peers: Collection[str]) -> Figure:
    own = Rounds({name: rounds.sides[f"{interface}, {name}"] for name in (OURS, *peers)})
    return own.figure(_label(case, interface), metric, unit, peers=list(peers))


def _label(case: Case, interface: str) -> str:
    return f"{case.label.format(f'{case.size:,}')} ({INTERFACES[interface]})"


def commit_of(checkout: Path) -> str:
    return subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=checkout, text=True).strip()
