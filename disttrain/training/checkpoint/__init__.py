"""Saves a run's state, and resumes from it."""
