"""Launchers: they start the workers of a run, watch them, and report how it ended. The scripts in ``launchers/`` call them."""
