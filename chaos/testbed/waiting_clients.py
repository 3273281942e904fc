"""SDK clients that wait at one node, to show how soon their waits work again after that node fails."""

import secrets
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from chaos.harness.cluster import Node
from chaos.testbed.proxied_cluster import ProxiedCluster
from runstate import Runstate

WAIT_MS = 30_000  # one long poll, so that no wait recovers only by polling again
SETTLE_SECONDS = 1.0


@contextmanager
def waiting_clients(cluster: ProxiedCluster, node: Node) -> Iterator[Callable[[], dict[str, float]]]:
    """Start one wait of each kind at the node: a parked request, a position in a wait queue and a query.

    Yields a function to call right after the fault. It ends the waits through the other nodes, and returns the seconds
    until each client had its result.
    """
    space = cluster.space(f"waiting-{secrets.token_hex(4)}")
    others = [each for each in cluster.nodes if each is not node]
    with ThreadPoolExecutor() as threads, ExitStack() as stack:

        def connect(urls: list[str]) -> Runstate:
            return stack.enter_context(Runstate(api_key=space.key, space_id=space.id, endpoints=urls))

        owner = connect([each.url for each in others])
        owner.mailboxes.ensure("work")
        run = owner.scopes.join("waiting")
        lease = run.claim("key").acquire(lease_seconds=300)
        barrier = run.barriers.create(target=1)
        # The nodes do not name the leader by its proxy's URL, so this client stays with its first endpoint.
        waiter = connect([cluster.client_url(each) for each in (node, *others)]).scopes.join("waiting")
        waits: dict[str, Callable[[], object]] = {
            "message": lambda: waiter.mailbox("work").receive(wait_ms=WAIT_MS),
            "claim": lambda: waiter.claim("key").acquire(wait=True, timeout_ms=WAIT_MS),
            "barrier": lambda: waiter.barriers.get(barrier.id).wait(timeout_ms=WAIT_MS),
        }
        ends = {name: threads.submit(_ended_at, name, wait) for name, wait in waits.items()}
        time.sleep(SETTLE_SECONDS)

        def end_waits() -> dict[str, float]:
            began = time.monotonic()
            run.mailbox("work").send("job")
            lease.release()
            barrier.arrive(key="owner")
            return {name: end.result() - began for name, end in ends.items()}

        yield end_waits


def _ended_at(name: str, wait: Callable[[], object]) -> float:
    assert wait() is not None, f"the wait for a {name} ended without one"
    return time.monotonic()
