"""Follow the progress of jobs that no worker runs, until killed. Exits if a stream ends or yields an event.

    python -m ops.bench.service.idle_streams STREAMS SECONDS

The streams open evenly over SECONDS. If that is the length of a long poll, they renew their polls at a steady rate.
"""

import asyncio
import sys

import runstate


@runstate.queue("unserved")
async def unserved(number: int) -> None:
    """No worker serves this queue."""


async def follow(number: int, delay_seconds: float) -> None:
    await asyncio.sleep(delay_seconds)
    job = await unserved.asend(number)
    raise RuntimeError(f"the stream of job {job.id} is not idle: {await anext(job.aevents(), 'it ended')}")


async def main(streams: int, seconds: float) -> None:
    await asyncio.gather(*(follow(number, seconds * number / streams) for number in range(streams)))


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), float(sys.argv[2])))
