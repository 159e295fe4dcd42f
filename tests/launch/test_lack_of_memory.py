"""A command whose model does not fit ends with one message and a fix."""

import errno
import os
import resource

import psutil
import pytest
import torch
from cyclopts import App

from disttrain.launch.exit_codes import exit_code_of
from disttrain.tasks.models.pretrained import blamed_on
from tests.training.federated.consortium.study import ended, study as study


def failing(error):
    def load():
        with blamed_on("path"):
            raise error

    return App(default_command=load)


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB\nmore"),
        OSError(errno.ENOMEM, os.strerror(errno.ENOMEM)),
        RuntimeError("unable to mmap 4096 bytes from file <model.safetensors>: Cannot allocate memory (12)"),
        ImportError("libtorch_cpu.so: failed to map segment from shared object"),
    ],
)
def test_every_form_of_it_is_one_line_and_no_mistake_in_a_setting(capsys, error):
    assert exit_code_of(failing(error), []) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("disttrain: out of memory (")
    assert "model.lora" in line


def test_another_error_keeps_its_traceback():
    with pytest.raises(ZeroDivisionError):
        exit_code_of(App(default_command=lambda: 1 / 0), [])


def limit_memory():
    """As `ulimit -v`, with half a gigabyte to spare."""
    limit = psutil.Process().memory_info().vms + 2**29
    resource.setrlimit(resource.RLIMIT_AS, (limit, limit))


def test_a_federated_site_says_so(study):
    study.own("model.width=16384")
    assert "disttrain: out of memory (" in ended(study.join("east", faults=[limit_memory]), 1, seconds=30)


@pytest.mark.slow
@pytest.mark.timed  # its large model needs both cores
def test_a_federated_owner_says_so(study):
    two_sites = "federated.clients=2", "federated.cohort=2", "federated.min_sites=2"
    owner = study.own("model.width=2048", "model.layers=3", *two_sites, faults=[limit_memory])
    study.join("east")
    study.join("north")
    assert "disttrain: out of memory (" in ended(owner, 1, seconds=180)
