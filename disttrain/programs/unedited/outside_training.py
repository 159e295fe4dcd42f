"""Counts what a program under ``disttrain attach`` sends before and after its training, for the last of its closing lines."""

import torch.distributed as dist

from disttrain.core.formatting import readable_bytes
from disttrain.routes.program_traffic import ProgramTraffic
from disttrain.worlds.process.host_finding import ranks_by_the_launcher
from disttrain.worlds.traffic import Traffic

LEAST_OUTSIDE_BYTES = 100_000


class OutsideTraining(ProgramTraffic):
    """Counts while no training does, for example the weights that DDP broadcasts when it is built."""

    def __init__(self) -> None:
        here = ranks_by_the_launcher()
        super().__init__(Traffic(spans_hosts=bool(here)), here or frozenset([dist.get_rank()]))

    def add_of_each_process(self, wire_bytes: int) -> None:
        self.traffic.add(wire_bytes, wire_bytes, wire_bytes * len(self.nearby))

    def lines(self) -> list[str]:
        traffic = self.traffic
        size, sender = (traffic.host_bytes, "host") if traffic.spans_hosts else (traffic.wire_bytes, "worker")
        if size < LEAST_OUTSIDE_BYTES:
            return []
        return [f"outside training {readable_bytes(size)} from this {sender}, such as the first weights"]
