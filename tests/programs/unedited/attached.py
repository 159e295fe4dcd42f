"""Puts a test's worker under ``disttrain attach``, although it has imported torch already. It needs a process of its own."""

import os
import tempfile
from contextlib import contextmanager
from importlib import import_module
from multiprocessing.util import _run_finalizers
from unittest.mock import patch

from disttrain.core.log import logger
from disttrain.programs.attaching.instructions import Instructions
from disttrain.programs.attaching.startup import sitecustomize


class Said(list):
    """The messages so far."""

    def __str__(self):
        return "\n".join(self)

    def note(self, kind):
        return lambda text, *values: self.append(kind + (text % values if values else text))


@contextmanager
def under_attach(*overrides, host_size=None, also=()):
    """Yields the messages. At its end, the process prints its closing lines. ``also`` has packages to wrap beside torch."""
    if host_size is not None:
        os.environ.update(LOCAL_RANK=str(int(os.environ["RANK"]) % host_size), LOCAL_WORLD_SIZE=str(host_size))
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    said = Said()
    with (
        tempfile.TemporaryDirectory() as folder,
        patch.object(logger, "info", said.note("")),
        patch.object(logger, "warning", said.note("warning: ")),
    ):
        entry = Instructions("attach", folder, overrides).environment()["PYTHONPATH"].split(os.pathsep)[1]
        finder = sitecustomize._WrappingFinder("attach", entry.rpartition(".")[2])
        for module, function, wrapper in sitecustomize.WRAPPED["attach"]:
            if module.startswith(("torch.", *also)):
                finder._wrap(import_module(module), function, wrapper)
        for package, module, name in [
            ("torch.distributed", "distributed_c10d", "init_process_group"),
            ("torch.distributed.fsdp", "_fully_shard._fully_shard", "fully_shard"),
        ]:
            setattr(import_module(package), name, getattr(import_module(f"{package}.{module}"), name))
        yield said
        _run_finalizers(0)
