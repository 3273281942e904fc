"""Run state machine tests of the build in the current directory, and record the log of every driver in them.

The arguments are the output file, then those of pytest. The file is a MessagePack map from a test's ID to its logs.
The build may be a baseline. Its tests passed when it was released, so the driver's checks are skipped for speed, and a
test that needs them fails without harm: any log must replay identically.
"""

import sys
from pathlib import Path

import pytest
from msgspec import msgpack

if Path("statemachine/machine.py").exists():  # the first baseline
    from tests.statemachine.driver import CheckedMachine, Driver, decode_entry
else:
    from tests.statemachine.support.driver import CheckedMachine, Driver, decode_entry


class Recorder:
    """A pytest plugin that collects the logs."""

    def __init__(self):
        self.logs = {}
        self._of_test = []

    def pytest_runtest_logstart(self, nodeid):
        self._of_test = self.logs[nodeid] = []

    def append(self, driver, data):
        if not driver.log:
            self._of_test.append(driver.log)
            driver.second = driver.first
        driver.log.append((len(driver.log) + 1, data))
        driver.applied = driver.first.apply(len(driver.log), decode_entry(data))
        return driver.applied.outcomes


def main(output, *arguments):
    recorder = Recorder()
    Driver.append = lambda driver, data: recorder.append(driver, data)
    del CheckedMachine._run
    status = pytest.main(["-p", "no:cacheprovider", "--assert=plain", "--tb=line", *arguments], plugins=[recorder])
    assert status in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED), status
    logs = {test: [[data for _, data in log] for log in logs] for test, logs in recorder.logs.items()}
    Path(output).write_bytes(msgpack.encode(logs))


if __name__ == "__main__":
    main(*sys.argv[1:])
