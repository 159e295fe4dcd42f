"""Writes a Trainer's run as ``disttrain train`` writes its own, so that ``disttrain report`` reads both."""

from typing import Any

from disttrain.config.yaml import write_yaml
from disttrain.log import logger
from disttrain.recording.display import Display
from disttrain.recording.output import RunFolder
from disttrain.recording.recorder import Recorder


def trainers_recorder(folder: RunFolder, settings: dict[str, Any], step: int) -> Recorder | None:
    """Returns the recorder of a subfolder of a Trainer's output; None if that cannot be written, which never stops training."""
    try:
        folder.path.mkdir(parents=True, exist_ok=True)
        folder.summary.unlink(missing_ok=True)
        recorder = Recorder(folder, _Logged(), {"recording": {"report": False}}, step)
        recorder.write_settings(write_yaml(settings))
    except OSError as error:
        logger.warning("there will be no report, because %s cannot be written: %s", folder.path, error.strerror)
        return None
    return recorder


class _Logged(Display):
    """Passes the recorder's remarks to the logger, and leaves the progress bar to the Trainer."""

    def __init__(self) -> None:
        super().__init__(total_steps=1, speaks=False)

    def say(self, text: str) -> None:
        if text.startswith("warning: "):
            logger.warning("%s", text.removeprefix("warning: "))
        else:
            logger.info("%s", text)

    def step(self, record: dict[str, Any], seconds_left: float | None) -> None:
        pass
