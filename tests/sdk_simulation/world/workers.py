"""The generator's workers as simulated processes."""

import asyncio
import signal
import threading

from tests.sdk_simulation.scenarios import WORKLOADS
from tests.sdk_simulation.world.kernel import KERNEL, Process

INTERPRETERS = {name: f"tests.generator.interpreter.{name}" for name in ("worker", *WORKLOADS)}


class Worker:
    """A process whose main thread runs `main`. `settings` are those of the generator's worker."""

    def __init__(self, settings, server, provider, modules=None):
        self.number = settings["worker"]
        self.process = Process(f"worker {self.number}", modules, is_worker=True)
        self.process.on_exit.append(lambda: server.cut_off(self.process, 0))
        self.process.main = threading.Thread(name="main", daemon=False)
        self.settings = settings
        self.server = server
        self.provider = provider
        self.thread = KERNEL.spawn(self._run, self.process.main, self.process)

    def _run(self):
        self.main()
        KERNEL.on_event("exit")
        self.process.end()

    def main(self):
        """Serve until SIGTERM."""
        raise NotImplementedError

    def terminate(self):
        """Send SIGTERM."""
        raise NotImplementedError


class PythonWorker(Worker):
    """Runs the interpreter of its own copy of the SDK."""

    def main(self):
        modules = self.process.modules
        modules["runstate"].configure(**self.server.options(), worker=f"worker-{self.number}")
        program = modules[INTERPRETERS[self.settings.get("workload", "worker")]]
        interpreter = program.Interpreter(self.settings, transport=self.provider)
        with asyncio.Runner() as runner:
            self._loop = runner.get_loop()
            runner.run(interpreter.serve())
            self.process.end()  # the real worker exits here too, without waiting for the losers of races

    def terminate(self):
        if handler := self.process.signal_handlers.get(signal.SIGTERM):
            self._loop.arrive(handler, signal.SIGTERM, None)
        else:
            self.process.end()
