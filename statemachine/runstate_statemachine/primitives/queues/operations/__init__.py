"""The API operations of queues, and the forms of their requests and responses."""
