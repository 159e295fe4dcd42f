"""The oldest and the newest minor version of torch that the tests run. This file does not import torch."""

OLDEST_TORCH = "2.9"
NEWEST_TORCH = "2.16"
