"""Read the retained events of a state machine."""

from runstate_statemachine.core.events import EVENTS, Event, events_after
from runstate_statemachine.store.tables import Store


def all_events(store: Store) -> list[Event]:
    """Return the events of all spaces, grouped by space and in order within each."""
    spaces = sorted({chunk.space for chunk in store.rows(EVENTS).all()})
    return [event for space in spaces for event in events_after(store, space)]
