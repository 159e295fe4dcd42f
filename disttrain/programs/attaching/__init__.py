"""``disttrain attach``: runs somebody else's command, and gives a strategy to the Trainer or the models that it builds.

The command may be a launcher, so that training is in a process which disttrain does not start. `command.py` therefore works
through the environment: it puts `startup/` on ``PYTHONPATH``. Each Python process then imports the ``sitecustomize`` there, which
wraps a few functions of torch and of the Trainers. Those call `in_program.py`. ``disttrain profile`` gets into a program in the
same way.

Before the command starts, `arguments.py` and `checking.py` read its settings. While it runs, `lookout.py` notices a process that
``PYTHONPATH`` has not reached.
"""
