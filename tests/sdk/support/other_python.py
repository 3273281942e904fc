"""Pytest plugin for SDK tests on another Python. It stands in for `tests/conftest.py`, which needs many packages."""

import os
import sys
from unittest import mock

import pytest

from runstate import testing


def pytest_configure(config: pytest.Config) -> None:
    for marker in ("slow", "real_time"):
        config.addinivalue_line("markers", f"{marker}: has no effect here")
    config.addinivalue_line("markers", "default_timers: opts out of the `long_timers` fixture")
    with mock.patch.object(sys, "executable", os.environ["SERVER_PYTHON"]):
        testing._host()
