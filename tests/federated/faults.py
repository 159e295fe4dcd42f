"""A problem whose clients do what a file tells them to, once: ``die3``, ``hang3``, ``raise3`` or ``mistake3`` for client 3."""

import os
import time
from pathlib import Path

from disttrain.core.errors import UserError
from tests.federated.quadratics import Quadratics


class Faulty(Quadratics):
    def __init__(self, folder, *shape):
        super().__init__(*shape)
        self.folder = Path(folder)

    def gradients(self, y, clients, draws):
        for client in clients.tolist():
            for fault, happen in FAULTS.items():
                order = self.folder / f"{fault}{client}"
                if order.exists():
                    order.unlink()
                    happen()
        return super().gradients(y, clients, draws)


def boom():
    raise ZeroDivisionError("no such luck")


def mistake():
    raise UserError("only you can mend this")


FAULTS = {"die": lambda: os._exit(3), "hang": lambda: time.sleep(600), "raise": boom, "mistake": mistake}
