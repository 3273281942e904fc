"""Text from a model or a user cannot control the terminal that shows a worker's log."""

import pytest

from runstate._core.runtime.reporting import logger, report


@pytest.mark.parametrize("has_handler", [True, False])
def test_a_failure_and_its_traceback_are_escaped(caplog, capsys, monkeypatch, has_handler):
    monkeypatch.setattr("runstate._core.runtime.reporting._has_handler", lambda: has_handler)
    with pytest.raises(ValueError, match="señor") as caught:
        raise ValueError("señor\x1b[2J\u202e\r")
    report(f"failed:\n{caught.value}", caught.value)
    lines = (caplog.text if has_handler else capsys.readouterr().err).splitlines()
    assert lines[0].endswith(r"failed:\nseñor\x1b[2J\u202e\r")
    assert lines[-1] == r"ValueError: señor\x1b[2J\u202e\r"


def test_the_arguments_of_any_message_are_escaped(caplog):
    logger.warning("lost %s", "100%\x9b")
    assert caplog.messages == [r"lost 100%\x9b"]
