"""A worker process: its rank, device, threads and process group, and how it exits."""
