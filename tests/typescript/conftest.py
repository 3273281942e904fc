"""Every test in this folder needs Node and the built TypeScript SDK."""

import pytest

from chaos.harness import node_sdk


@pytest.fixture(scope="session", autouse=True)
def _built_sdk() -> None:
    if problem := node_sdk.node_problem():
        pytest.skip(f"the TypeScript SDK is not tested: {problem}")
    node_sdk.ensure_built()
