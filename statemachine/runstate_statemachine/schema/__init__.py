"""Field types, error codes and the encoding of log entries."""
