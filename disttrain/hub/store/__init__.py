"""Where the workers of a run leave objects for each other: a hub, a bucket or a folder. Nothing here imports torch."""
