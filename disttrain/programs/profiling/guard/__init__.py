"""Runs the command of ``disttrain profile`` so that it never changes, moves or removes an older file.

Linux stops each system call that would change a file, in every process of the command (`system_calls.py`). `changes.py` says what
the call asks for, and `files.py` decides. The guard makes new files itself, and so knows which are the trial's (`made.py`). What
is written to any other file goes into a stand-in (`stand_ins.py`). Nothing needs undoing, so a kill loses nothing. Begin with
`supervisor.py`.

The guard prevents accidents. It is no sandbox for a program that wants to escape.
"""
