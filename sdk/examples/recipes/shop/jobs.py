"""Welcome each new user, even if the cluster is unreachable when the user signs up."""

from django.contrib.auth.models import User
from django.db import transaction

import runstate

from .models import PendingWelcome


@runstate.queue("welcome", concurrency=8, ttl="1h")  # a failed job can be resent after an hour
def welcome(user_id: int) -> None:
    User.objects.get(pk=user_id).email_user("Welcome", "Thank you for signing up.")
    PendingWelcome.objects.filter(pk=user_id).delete()


@runstate.queue("resend", ttl="1h")
def resend(scheduled: str) -> None:
    for pending in PendingWelcome.objects.all():
        welcome.send(pending.pk)  # deduplication makes this harmless if the user already has a job


@transaction.atomic
def sign_up(name: str, email: str) -> User:
    user = User.objects.create_user(name, email)
    PendingWelcome.objects.create(user=user)
    transaction.on_commit(lambda: welcome.send(user.pk), robust=True)  # logs an error instead of raising it
    return user
