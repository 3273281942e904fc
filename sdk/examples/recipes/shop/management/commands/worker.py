"""`python manage.py worker` serves the app's queues, and resends the pending work every five minutes."""

from django.core.management.base import BaseCommand

import runstate

from ...jobs import resend, welcome


class Command(BaseCommand):  # type: ignore[misc]
    def handle(self, *args: object, **options: object) -> None:
        resend.schedule("pending", every="5m")
        runstate.serve(queues=[welcome, resend], shutdown_timeout="20s")
