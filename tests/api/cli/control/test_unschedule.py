"""`runstate unschedule`."""


def test_deletes_one_schedule_after_confirmation(space):
    runs, queue = [space.scope("staging"), space.scope("live")], space.queue()
    for run in runs:
        space.do("POST", "/schedules", {"scopeId": run, "mailboxId": queue, "name": "nightly", "everySeconds": 86_400})
    command = ("unschedule", "q", "nightly")
    assert "2 runs have a schedule 'nightly'; pass one of them with --run" in space.run(*command, "--yes").err
    assert "To confirm, pass --yes" in space.run(*command, "--run", "staging").err
    assert space.run(*command, "--run", "staging", "--yes").out.startswith("deleted schedule 'nightly' (every 1d)")
    assert "has no schedule 'nightly' in run 'staging'" in space.run(*command, "--run", "staging", "--yes").err
    assert [schedule["scopeId"] for schedule in space.do("GET", "/schedules")["schedules"]] == runs[1:]
