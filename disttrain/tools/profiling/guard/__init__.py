"""Runs the command of ``disttrain profile`` so that it leaves all files as they were, however it writes them.

Linux stops each system call that would change a file, in every process of the command, until the guard lets it go on
(`system_calls.py`). `changes.py` says what the call would do, and `keeping.py` keeps what it would destroy. The notes of that
are in a journal beside the files (`journal.py`), from which `restoring.py` puts everything back. Begin with `supervisor.py`.

The guard prevents accidents. It is no sandbox for a program that wants to escape.
"""
