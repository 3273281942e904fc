"""The settings that all DBOS workers of the benchmarks share."""

from dbos import DBOS

APPLICATION = "bench"


def configure(url: str, *, threads: int | None = None) -> None:
    """Create the DBOS instance of this process. Without `threads`, its executor has DBOS's default size."""
    DBOS(
        config={
            "name": APPLICATION,
            "system_database_url": url,
            "log_level": "WARNING",
            "max_executor_threads": threads,
            "db_engine_kwargs": {"pool_pre_ping": False},  # saves a round trip per transaction
        }
    )
