"""The pending work, which is recorded in the same transaction as the user."""

from django.db import models


class PendingWelcome(models.Model):  # type: ignore[misc]
    user = models.OneToOneField("auth.User", models.CASCADE, primary_key=True)
