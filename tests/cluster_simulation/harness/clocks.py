"""The clocks of a simulated machine."""

from tests.cluster_simulation.harness.virtual_loop import VirtualLoop

WALL_MS = 1_700_000_000_000


class SimulatedClocks:
    """A machine's wall clock and monotonic clock.

    Attributes:
        skew_ms: The wall clock's error. A test may change it at any time.
        busy_until: When the process's current blocking call ends. Code after that call runs at this time.
    """

    def __init__(self, loop: VirtualLoop, skew_ms: int = 0) -> None:
        self.loop = loop
        self.skew_ms = skew_ms
        self.busy_until = 0.0
        self._rate = 1.0
        self._since = self._reading = loop.now

    @property
    def now(self) -> float:
        """The true time for this process, including time spent in blocking calls."""
        return max(self.loop.now, self.busy_until)

    def monotonic(self) -> float:
        return self._reading + (self.now - self._since) * self._rate

    def wall_ms(self) -> int:
        return WALL_MS + int(self.now * 1000) + self.skew_ms

    @property
    def stand_still(self) -> bool:
        return self._rate == 0.0

    def run_at(self, rate: float) -> float:
        """Set the monotonic clock's rate (above 1 is fast, 0 stops it) and return the previous rate."""
        before = self._rate
        self._reading, self._since, self._rate = self.monotonic(), self.now, rate
        return before
