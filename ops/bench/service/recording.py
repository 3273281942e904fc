"""Record the log entries of one real service request."""

import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from decimal import Decimal

from chaos.harness.scratch import scratch_directory
from ops.bench.service.deployment import Deployment, deployment
from runstate_cluster.raft.state import ENTRY
from runstate_cluster.wal.archive import read_archive
from runstate_statemachine.schema.log_entry import Entry, decode_entry

_SETTLE_SECONDS = 1.0  # for the entries that follow a request's report


@dataclass(frozen=True)
class Recording:
    """The log of a new cluster, which ends with one request.

    Attributes:
        setup: The entries between the genesis and the request, by index.
        request: The request's entries, by index.
        number: The request's number.
        records: How many records it added to each table of the real node.
        bill: What the provider billed for it.
    """

    setup: Mapping[int, Entry]
    request: Mapping[int, Entry]
    number: int
    records: Mapping[str, int]
    bill: Decimal
    space_path: str
    api_key: str


def record_request() -> Recording:
    with scratch_directory("archive") as archive, deployment(1, {"journal_archive": str(archive)}) as running:
        running.customers = 1  # a customer's first request also creates that customer's totals
        cluster, number = running.cluster, running.requests
        bill, records = running.provider.bill, _records(running)
        last = cluster.metric("runstate_raft_applied_index")
        running.serve(1)
        bill, records = running.provider.bill - bill, _records(running) - records
        (file,) = archive.iterdir()
        log = {index: decode_entry(command[1:]) for command, index, _ in read_archive(file) if command[0] == ENTRY}
    setup = {index: entry for index, entry in log.items() if 1 < index <= last}
    request = {index: entry for index, entry in log.items() if index > last}
    return Recording(setup, request, number, records, bill, cluster.space_path, cluster.api_key)


def _records(running: Deployment) -> Counter[str]:
    time.sleep(_SETTLE_SECONDS)
    samples = running.cluster.leader().samples("runstate_machine_records")
    return Counter({sample.labels["table"]: int(sample.value) for sample in samples})
