"""One host's part in `beside_torchft`, which starts it: a replica with ``--worker``, and otherwise the lighthouse."""

import argparse
import os
import signal
import socket
import time
import traceback
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import yaml
from torch.distributed import TCPStore
from torch.nn.functional import cross_entropy

from disttrain.cli.emulation.network import BRIDGE
from disttrain.core.hashes import sha256_of
from disttrain.tasks.data.digits import DigitsConfig
from disttrain.tasks.models.classifiers import MlpConfig
from disttrain.worlds.process.shutdown import leave
from simulations.benchmarks.elastic_diary import CONFIG, VARIABLE, note, stretch_step

if TYPE_CHECKING:
    from torchft import Manager

LIGHTHOUSE = f"{BRIDGE}:29510"
DELAY = 2
OWN_SHARE = 0.5
"""The share of its own weights that a replica keeps when a mean lands, as in Streaming DiLoCo (arXiv 2501.18512)."""


class Replica:
    def __init__(self, worker: int, period: int, silence: float) -> None:
        self._worker, self._period, self._timeout = worker, period, timedelta(seconds=silence)
        config = yaml.safe_load(CONFIG)
        corpus = DigitsConfig(**config["data"]).build(seed=0)
        self._samples = corpus.train
        self._batch_size = config["training"]["batch_size"]
        torch.manual_seed(0)
        self._model = MlpConfig(**config["model"]).build(corpus.task)
        torch.manual_seed(worker)
        self._inner = torch.optim.AdamW(self._model.parameters(), lr=float(config["optimizer"]["lr"]))
        self._outer = torch.optim.SGD(self._model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        self._store = TCPStore(socket.gethostname(), 0, is_master=True, wait_for_workers=False)
        self._progress = {"step": 0, "batches_committed": 0}
        self._has_joined = False
        self._open_steps = 0

    def run(self) -> None:
        while not self._has_enough():
            try:
                self._train(self._new_manager())
            except (RuntimeError, TimeoutError):  # a manager stays broken after a quorum has failed
                traceback.print_exc()
                time.sleep(0.1)

    def _has_enough(self) -> bool:
        ends = Path(os.environ[VARIABLE]).glob("enough*")
        return any(self._progress["step"] >= int(path.name.removeprefix("enough")) for path in ends)

    def _new_manager(self) -> "Manager":
        from torchft import Manager, ProcessGroupGloo

        manager = Manager(
            pg=ProcessGroupGloo(timeout=self._timeout),
            load_state_dict=self._load,
            state_dict=lambda: {"model": self._model.state_dict(), "inner": self._inner.state_dict()},
            min_replica_size=1,
            use_async_quorum=False,
            timeout=self._timeout,
            quorum_timeout=3 * self._timeout,
            connect_timeout=self._timeout,
            rank=0,
            world_size=1,
            store_addr=socket.gethostname(),
            store_port=self._store.port,
            lighthouse_addr=f"http://{LIGHTHOUSE}",
            replica_id=f"host{self._worker}",
        )
        manager.load_state_dict(self._progress)
        return manager

    def _load(self, state: dict[str, Any]) -> None:
        self._model.load_state_dict(state["model"])
        self._inner.load_state_dict(state["inner"])
        self._open_steps = 0

    def _train(self, manager: "Manager") -> None:
        from torchft.local_sgd import DiLoCo

        streaming = {"fragment_sync_delay": DELAY, "fragment_update_alpha": OWN_SHARE}
        with DiLoCo(manager, [self._model], self._inner, self._outer, self._period, **streaming) as diloco:
            (fragment,) = diloco._fragments
            try:
                while not self._has_enough():
                    self._round(manager, fragment.original_parameters)
            finally:
                fragment.restore_parameters()  # the next DiLoCo takes the model for its anchor
                self._progress = manager.state_dict()
                manager.shutdown(wait=False)

    def _round(self, manager: "Manager", anchor: dict[str, torch.Tensor]) -> None:
        self._open_steps = 0
        for _ in range(self._period - 1):
            self._step()
        before = manager.current_step()  # not earlier, because loading a state changes it too
        self._step()
        self._progress = manager.state_dict()
        if (step := manager.current_step()) > before:
            participants = manager.num_participants()
            note(self._worker, step=step, anchor=sha256_of(anchor), counted=self._open_steps, participants=participants)
            self._has_joined = True

    def _step(self) -> None:
        batch = torch.randint(len(self._samples), (self._batch_size,))
        self._inner.zero_grad()
        loss = cross_entropy(self._model(self._samples.inputs[batch]), self._samples.labels[batch])
        loss.backward()
        ended_at = stretch_step()
        if self._has_joined:
            note(self._worker, trained=ended_at, step=self._progress["step"], loss=loss.item())
            self._open_steps += 1
        self._inner.step()


def serve_lighthouse(silence: float) -> None:
    from torchft.coordination import LighthouseServer

    milliseconds = round(1000 * silence)
    server = LighthouseServer(LIGHTHOUSE, min_replicas=1, join_timeout_ms=milliseconds, heartbeat_timeout_ms=milliseconds)
    signal.pause()
    server.shutdown()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--worker", type=int)
    parser.add_argument("--period", type=int, required=True)
    parser.add_argument("--silence", type=float, required=True)
    options = parser.parse_args()
    if options.worker is None:
        serve_lighthouse(options.silence)
    else:
        Replica(options.worker, options.period, options.silence).run()
    leave(0)


if __name__ == "__main__":
    main()
