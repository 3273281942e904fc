"""Write the text of durable jobs to their streams, and read those streams."""
