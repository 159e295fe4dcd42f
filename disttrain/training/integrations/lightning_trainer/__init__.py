"""Strategies inside Lightning's Trainer."""
