"""Deletion of quotas, pools and budgets. It lies above queues, because queues and tasks can require them."""
