"""Fixtures for the tests of limits."""

from tests.sdk.support.clients import client as client
from tests.sdk.support.clients import fresh as fresh
from tests.sdk.support.clients import name as name
from tests.sdk.support.clients import start_timeout as start_timeout
