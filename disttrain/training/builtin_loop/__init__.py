"""The loop of ``disttrain train``."""
