"""The systems that runstate is compared with: temporary servers, and their workloads."""
