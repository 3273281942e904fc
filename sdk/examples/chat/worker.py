"""The worker of both agents. Run it with `python -m chat.worker`."""

import runstate

from . import assistant, builder  # noqa: F401  declares the agents

if __name__ == "__main__":
    runstate.serve()
