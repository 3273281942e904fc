"""Compare the HTTP API's task queue with queues in PostgreSQL and Redis."""

from chaos.harness.local_cluster import local_cluster
from ops.bench import workloads
from ops.bench.framework.figures import Figure
from ops.bench.framework.load import Load
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.peers import postgres_workloads, redis_workloads
from ops.bench.peers.postgres import PostgresServer, postgres_server
from ops.bench.peers.redis import redis_server
from ops.bench.workloads import BATCH, Target

BULK_CLIENTS, FEW, MANY = 8, 16, 64
OURS_FEW, OURS_MANY = f"runstate, {FEW} clients", f"runstate, {MANY} clients"
POSTGRES_FEW, POSTGRES_MANY = f"PostgreSQL, {FEW} clients", f"PostgreSQL, {MANY} clients"
POSTGRES_BATCHED = f"PostgreSQL, batches of {BATCH}"
REPLICATED = f"PostgreSQL with standbys, {MANY} clients"
REDIS = f"Redis list, {MANY} clients"


def measure(bench: Bench) -> list[Figure]:
    seconds = 0.3 if bench.quick else 2.5

    def unbatched(server: PostgresServer, clients: int) -> Load:
        return Load(postgres_workloads.client(server, postgres_workloads.task), clients, server.pids, seconds)

    with (
        local_cluster(3) as cluster,
        postgres_server() as single,
        postgres_server(standbys=2) as replicated,
        redis_server() as redis,
    ):
        bench.versions |= {"PostgreSQL": single.version, "Redis": redis.version}
        target, pids = Target.create(cluster), cluster.pids()
        batched = postgres_workloads.client(single, postgres_workloads.task_batch)
        rounds = bench.alternate(
            {
                POSTGRES_FEW: unbatched(single, FEW),
                OURS: Load(target.client(workloads.task_batch), BULK_CLIENTS, pids, seconds, BATCH),
                POSTGRES_MANY: unbatched(single, MANY),
                OURS_MANY: Load(target.client(workloads.task), MANY, pids, seconds),
                REPLICATED: unbatched(replicated, MANY),
                OURS_FEW: Load(target.client(workloads.task), FEW, pids, seconds),
                POSTGRES_BATCHED: Load(batched, BULK_CLIENTS, single.pids, seconds / 2, BATCH),
                REDIS: Load(redis_workloads.client(redis, redis_workloads.task), MANY, [redis.pid], seconds / 2),
            }
        )
    many_peers = [POSTGRES_MANY, REPLICATED, REDIS]
    bulk_peers = [POSTGRES_BATCHED, POSTGRES_FEW, POSTGRES_MANY]
    label = "Jobs over HTTP, one per request"
    return [
        rounds.figure(f"{label}, {MANY} clients", "rate", "/s", ours=OURS_MANY, peers=many_peers),
        rounds.figure(f"{label}, {FEW} clients", "rate", "/s", ours=OURS_FEW, peers=[POSTGRES_FEW]),
        rounds.figure(f"Jobs over HTTP, {BATCH} per request", "rate", "/s", peers=bulk_peers),
    ]
