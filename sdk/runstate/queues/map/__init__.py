"""`Queue.map`: run a job for each row of a batch, with a bounded number of them unfinished."""
