"""Hold claims until SIGTERM, then release them. Exits with a traceback if a lease was lost.

It is a process of its own, so that the test's other traffic cannot delay its renewals.
"""

import signal
import sys

from runstate import Runstate


def main(claims: int, lease_seconds: int) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    with Runstate() as client:
        run = client.scopes.join("held")
        leases = [run.claim(f"file-{number}").acquire(lease_seconds=lease_seconds) for number in range(claims)]
        print("holding", flush=True)
        signal.sigwait({signal.SIGTERM})
        for lease in leases:
            lease.raise_if_lost()
            lease.renew()
            lease.release()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
