"""A worker's life in an elastic run."""
