"""Measure the work of the state machine without a clock."""

import sys


def executed_lines(action):
    """Call a function, and return how many lines of the state machine it executed."""
    lines = 0

    def count(frame, event, argument):
        nonlocal lines
        lines += 1
        return count

    def enter(frame, event, argument):
        nonlocal lines
        lines += 1
        return count if "runstate_statemachine" in frame.f_code.co_filename else None

    previous = sys.gettrace()
    sys.settrace(enter)
    try:
        action()
    finally:
        sys.settrace(previous)
    return lines
