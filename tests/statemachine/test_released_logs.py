"""This build reaches the state that each baseline reached from the same log.

Otherwise nodes would diverge and stop during a rolling upgrade. The digests are stored, so these tests need no git.
"""

import pytest

from tests.earlier_build import RELEASED_LEVELS
from tests.statemachine.compatibility.logs import WHAT_TO_DO, compare, replay_here
from tests.statemachine.compatibility.released_logs import GENERATED, load, sources_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize(("level", "source"), [(level, one) for level in RELEASED_LEVELS for one in sources_of(level)])
def test_released_logs_replay_to_their_digests(level, source):
    released = load(level, source)
    if source in GENERATED:
        try:
            here = GENERATED[source](level)
        except AssertionError as error:
            error.add_note(f"The baseline passed this scenario. {WHAT_TO_DO}")
            raise
    else:
        here = {name: replay_here(log.entries) for name, log in released.items()}
    compare({name: log.digests for name, log in released.items()}, here)
