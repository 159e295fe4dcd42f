"""Strategies inside the Trainer of transformers."""
