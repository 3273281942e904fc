"""What a simulated trial runs on: threads, clocks, the network, the server, the provider and the workers."""
