"""Rounds as entries of a write-once log in a store. `docs/explanations/protocol.md` explains it. Nothing here imports torch."""
