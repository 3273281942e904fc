"""Jobs through Celery, with Redis as broker and result store. Celery has no async handlers."""

from typing import Any

from celery import Celery, group

from ops.bench.jobs.programs.protocol import echo, report_ready, run, serve_commands

# Messages per Redis pipeline. The worker starts on the first batch while the caller builds the next.
_PUBLISH_BATCH = 100


def caller(url: str) -> None:
    app, task = _create_app(url)

    def gather(numbers: list[int]) -> Any:
        with app.producer_or_acquire() as producer, producer.batch(_PUBLISH_BATCH):
            results = group([task.s(number) for number in numbers]).apply_async(producer=producer)
        return results.get()

    serve_commands(gather=gather, call=lambda number: task.delay(number).get())


def worker(url: str, *pool_flags: str) -> None:
    app, _ = _create_app(url)
    report_ready()
    app.worker_main(["--quiet", "worker", *pool_flags, "--without-gossip", "--without-mingle", "--without-heartbeat"])


def _create_app(url: str) -> tuple[Any, Any]:
    app = Celery(broker=url, backend=url)
    app.conf.update(
        task_acks_late=True,  # as in the other systems, a job survives the crash of its worker
        worker_prefetch_multiplier=128,  # what "Optimizing" in the user guide advises for many short tasks
        worker_disable_rate_limits=True,
        worker_enable_remote_control=False,
    )
    return app, app.task(echo)


if __name__ == "__main__":
    run(caller, worker)
