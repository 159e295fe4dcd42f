"""Saves a run's state, and resumes from it bitwise identically.

Begin with `store.py`, which has the layout on disk. `state.py` collects what goes into the files, and `shards.py` does so under
FSDP. `saving.py` writes in the background, `tally.py` learns whether all hosts have saved, and `stopping.py` decides which step
is the last. `finding.py` chooses the checkpoint to resume from, `transfer.py` sends a host the files that it lacks, and
`resume.py` has the rules for resuming. `best.py` decides which weights ``checkpoint.best`` keeps.
"""
