"""Black-box tests of real node processes on real disks, under load and faults."""
