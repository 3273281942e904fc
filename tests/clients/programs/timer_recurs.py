"""0.1.1, 0.2.0: wait for two firings of a recurring timer. These clients predate recurring timers."""

import sys

from runstate import Runstate

with Runstate() as client:
    timer = client.scope(sys.argv[1]).timers.get(sys.argv[2])
    for _ in range(2):
        timer.wait()
