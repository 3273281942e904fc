"""Find, declare and change the named resources of a space: quotas, pools, budgets and queues."""
