"""Pytest plugin for SDK tests on another Python. It stands in for `tests/conftest.py`, which needs many packages."""

import os
import sys
from unittest import mock

import pytest

from runstate import testing


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: has no effect here")
    with mock.patch.object(sys, "executable", os.environ["SERVER_PYTHON"]):
        testing._host()
