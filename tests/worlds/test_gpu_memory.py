"""``profile`` and ``auto`` count what torch has reserved of a GPU, and what nccl takes beside that."""

from types import SimpleNamespace

import pytest
import torch

from disttrain.strategies.auto import gradients
from disttrain.worlds.process.memory import peak_since_reset
from tests.fake_cuda import CUDA

GB = 10**9


@pytest.fixture(autouse=True)
def card(monkeypatch):
    """A GPU of 24 GB, of which 2 are taken outside torch."""
    answers = {
        "get_device_properties": SimpleNamespace(is_integrated=0),
        "mem_get_info": (13 * GB, 24 * GB),
        "memory_reserved": 9 * GB,
        "max_memory_reserved": 10 * GB,
        "max_memory_allocated": 5 * GB,
    }
    for name, answer in answers.items():
        monkeypatch.setattr(torch.cuda, name, lambda device, answer=answer: answer)


def test_a_profiles_peak_has_reserved_memory_and_that_outside_torch():
    assert peak_since_reset(CUDA) == 12 * GB


@pytest.mark.parametrize(("delay", "communicators", "fits"), [(11, 0, True), (13, 0, False), (11, 2, False)])
def test_autos_delay_must_fit_beside_reserved_memory_and_communicators(monkeypatch, delay, communicators, fits):
    monkeypatch.setattr(gradients, "bytes_of_further_communicators", lambda: communicators * GB)
    x = SimpleNamespace(is_cuda=True, device=CUDA, numel=lambda: delay * GB // gradients.DELAY_BYTES)
    assert gradients.has_room_for_the_delay(x) == fits
