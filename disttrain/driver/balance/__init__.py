"""Uneven workers: their speeds, the table of who does how much in which step, and the balancer that changes it."""
