"""``disttrain plan``: says before a run which strategy suits a link, and whether several machines beat one."""

from disttrain.cli.planning.command import plan

__all__ = ["plan"]
