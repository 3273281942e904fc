"""What all kinds of call share: their turns, the gate, their writes and their interrupts."""
