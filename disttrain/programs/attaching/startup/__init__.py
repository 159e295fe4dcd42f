"""The folder that ``disttrain attach`` puts on ``PYTHONPATH``. Any other file here could hide a module of the user's."""
