"""Compare claims and reads with etcd and Redis."""

from chaos.harness.local_cluster import local_cluster
from ops.bench import workloads
from ops.bench.framework.figures import Figure
from ops.bench.framework.load import Load
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.peers import etcd, redis_workloads
from ops.bench.peers.redis import redis_server
from ops.bench.workloads import BATCH, Target

ETCD, REDIS, BATCHED = "etcd, three nodes", "Redis, one server", "runstate, batched"
CLIENTS, BATCH_CLIENTS = 64, 8


def measure(bench: Bench) -> list[Figure]:
    seconds = 0.3 if bench.quick else 2.5
    with local_cluster(3) as cluster, etcd.etcd_cluster() as peer, redis_server() as redis:
        bench.versions |= {"etcd": peer.version, "Redis": redis.version}
        target, pids = Target.create(cluster), cluster.pids()

        def locks(clients: int, seconds: float) -> dict[str, Load]:
            return {
                OURS: Load(target.client(workloads.claim), clients, pids, seconds),
                ETCD: Load(peer.client(etcd.lock), clients, peer.pids, seconds),
                REDIS: Load(redis_workloads.client(redis, redis_workloads.lock), clients, [redis.pid], seconds / 2),
            }

        alone = bench.alternate(locks(1, seconds / 2))
        batched = Load(target.client(workloads.claim_batch), BATCH_CLIENTS, pids, seconds / 2, BATCH)
        many = bench.alternate({**locks(CLIENTS, seconds), BATCHED: batched})
        spread = bench.alternate(
            {
                OURS: Load(target.client(workloads.claim, cluster.nodes), CLIENTS, pids, seconds / 2),
                ETCD: Load(peer.client(etcd.lock, peer.ports), CLIENTS, peer.pids, seconds / 2),
            }
        )
        reads = bench.alternate(
            {
                OURS: Load(target.client(workloads.read_run), CLIENTS, pids, seconds / 2),
                ETCD: Load(peer.client(etcd.read), CLIENTS, peer.pids, seconds / 2),
            }
        )
    both = [ETCD, REDIS]
    return [
        many.figure(f"Claims, {CLIENTS} clients", "rate", "/s", peers=both, headline=True),
        many.figure("Server CPU per claim", "server_us", "µs", peers=both),
        many.figure("Load generator CPU per claim", "client_us", "µs", peers=both),
        alone.figure("Claim latency, one client", "median_ms", "ms", peers=both),
        spread.figure(f"Claims, {CLIENTS} clients spread over the nodes", "rate", "/s", peers=[ETCD]),
        many.figure(
            f"Claims, {BATCH_CLIENTS} clients with batches of {BATCH}", "rate", "/s", ours=BATCHED, peers=[REDIS]
        ),
        reads.figure(f"Linearizable reads, {CLIENTS} clients", "rate", "/s", peers=[ETCD]),
    ]
