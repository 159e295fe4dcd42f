"""One worker's run under a config."""
