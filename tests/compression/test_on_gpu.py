"""When a run takes the fused kernels, and what it says if it does not. `with_triton/` tests the kernels themselves."""

import sys
from unittest.mock import Mock

import pytest
import torch

from disttrain.cli.planning.prediction import EventRecordingWorld
from disttrain.cli.selftest import coding
from disttrain.compression import EControl, RowColumn
from disttrain.compression.row_column import launches, on_gpu, start_check
from disttrain.compression.row_column.geometry import Geometry
from disttrain.compression.row_column.scattered import ScatteredRows
from disttrain.core.errors import UserError
from disttrain.core.parameters import lay_out
from tests.compression.drive import compressed, step
from tests.compression.fused import gpu_for_kernels
from tests.compression.vectors import gaussian
from tests.fake_cuda import CUDA, FakeCuda

TILES = Geometry.of_tiles(2, 8, 32, 4)


@pytest.fixture
def gpu():
    with gpu_for_kernels() as fake:
        yield fake


@pytest.fixture
def check(gpu, monkeypatch):
    """The check of a host that has Triton. It passes."""
    monkeypatch.setattr(on_gpu, "find_spec", lambda _: True)
    monkeypatch.setattr(start_check, "check_kernels", Mock())
    return start_check.check_kernels


def test_a_variant_is_checked_once_and_no_other_is_served(check):
    x = torch.empty(3, 512, device=CUDA)
    assert not on_gpu.supports(TILES, x)
    for device in (torch.device("cuda"), CUDA):
        on_gpu.prepare(device, [TILES, TILES._replace(row_blocks=9)], torch.bfloat16)
    assert [call.args[2] for call in check.call_args_list] == [torch.float32, torch.bfloat16]
    assert on_gpu.supports(TILES, x)
    assert on_gpu.supports(TILES, x.bfloat16(), x)
    for change in ({"bits": 2}, {"height": 16}, {"columns": 64}, {"status_bytes": 1}):
        assert not on_gpu.supports_rows(TILES._replace(**change), x)
    for other in (x.half(), x.double(), x.cpu(), x[:, 1:]):
        assert not on_gpu.supports(TILES, other)
    for written in (x.bfloat16(), x.cpu(), x[1:], x.T.contiguous().T):
        assert not on_gpu.supports(TILES, x, written)


@pytest.mark.parametrize("cause", ["need Triton", "DISTTRAIN_TRITON=0 switches", "no C compiler"])
def test_a_run_without_the_kernels_says_why_once(check, monkeypatch, caplog, cause):
    if cause == "need Triton":
        monkeypatch.setattr(on_gpu, "find_spec", lambda _: None)
    elif cause == "no C compiler":
        check.side_effect = [None, RuntimeError(f"some source\n{cause}")]
    else:
        monkeypatch.setenv(on_gpu.SWITCH, "0")
    for _ in range(2):
        on_gpu.prepare(CUDA, [TILES], torch.float16)
    (message,) = caplog.messages
    assert "in plain torch" in message
    assert cause in message
    assert not on_gpu.supports_rows(TILES, torch.empty(1, device=CUDA))


def test_an_unknown_value_of_the_switch_is_refused(check, monkeypatch):
    monkeypatch.setenv(on_gpu.SWITCH, "off")
    with pytest.raises(UserError, match="set it to 0"):
        on_gpu.prepare(CUDA, [TILES], torch.float32)


def test_a_cpu_and_a_run_without_tiles_check_and_say_nothing(check, caplog):
    on_gpu.prepare(torch.device("cpu"), [TILES], torch.float32)
    on_gpu.prepare(CUDA, [], torch.float32)
    assert not check.called
    assert not caplog.messages


def test_the_usual_fake_gpu_keeps_an_installed_triton_away(check):
    with FakeCuda():
        on_gpu.prepare(CUDA, [TILES], torch.float32)
    assert not check.called


def test_doctor_checks_plain_torch_and_says_why_it_has_no_kernels():
    assert "the CPU's bits; no fused kernels: they need a GPU" in coding.check_coding(torch.device("cpu"))
    with FakeCuda():
        assert "the CPU's bits; no fused kernels: DISTTRAIN_TRITON=0" in coding.check_coding(CUDA)


def test_addresses_are_uploaded_once_for_each_stream_without_a_wait(gpu):
    rows = ScatteredRows(torch.empty(2, 128, device=CUDA).unbind(), torch.empty(8, dtype=torch.int32, device=CUDA), 32)
    first = launches.address_list(rows)
    assert launches.address_list(rows) is first
    with torch.cuda.stream(torch.cuda.Stream()):
        assert launches.address_list(rows) is not first
    moved = launches.address_list(rows._replace(tensors=rows.tensors[::-1]))
    assert not gpu.waits
    assert first.tolist() == moved.tolist()[::-1] == [tensor.data_ptr() for tensor in rows.tensors]


def test_coding_calls_nothing_compiled_because_cuda_graphs_would_free_the_activations():
    """Each call of a compiled function begins a new generation, which their manager takes for a new step."""
    model = torch.compile(lambda x: x + 1, backend="eager")
    tracker = sys.modules["torch._dynamo.mutation_guard"].GenerationTracker
    before = tracker.generation
    model(torch.ones(1))
    assert tracker.generation == before + 1
    layout = lay_out([("weight", torch.empty(64, 64))])
    with FakeCuda():
        g = gaussian(1, layout.d).float().cuda()
        strategy = compressed(RowColumn(), EControl())
        strategy.begin(g, layout, EventRecordingWorld(2))
        assert step(strategy, g) is not None
    assert tracker.generation == before + 1
