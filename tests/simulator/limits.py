"""Recognize a documented limit that a program meets only with some timing, so that no rule can exclude it."""

import re

REOPENED = re.compile(r"did not repeat step 'clean-up' \(record (\d+)\), which had followed the failure")


def without_blocked_clean_ups(problems, trace, call_api):
    """Drop the errors of retries whose clean-up had started before all of its sub-agents were sent.

    The retry must finish those steps before it comes to the clean-up, which a replay does not allow.
    """
    blocked = {}
    for task in trace.tasks.values():
        if error := REOPENED.search(task.get("lastError") or ""):
            records = call_api("GET", f"/tasks/{task['id']}/steps?bodies=true").body["records"]
            blocked[task["id"]] = _has_later_send(records, int(error[1]), task["lastError"])
    if not (blocked and all(blocked.values())):
        return problems
    return [problem for problem in problems if not REOPENED.search(problem)]


def _has_later_send(records, clean_up, error):
    sends = {each["number"] for each in records if each["kind"] == "step" and each["name"].startswith("send:")}
    ended = {each.get("ends") for each in records if each["number"] < clean_up}
    return not sends <= ended or "It came to step 'send:" in error
