"""What the instrument makes of the fused kernels' launches, and that they race with nothing."""

from dataclasses import replace

import pytest
import torch

from disttrain.compression.base import Recurrence
from disttrain.compression.row_column import launches
from disttrain.compression.row_column.geometry import Geometry
from disttrain.compression.row_column.scattered import ScatteredRows
from simulations.benchmarks.gpu_step import Case, sanitize, tables
from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine import fused
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.sanitizer import races_in
from tests.simulations import changed_product
from tests.simulations.modelled_machine import on_gpu, on_the_machine

TILES = Geometry.of_tiles(4, 128, 256, 4)
ENTRIES = 4 * 128 * 256
WHOLE = Case(gpus=1, strategy="quantized", bucket_cap_mb=4, kernels=True)
SHARDED = Case(gpus=2, strategy="quantized", sharded=True, kernels=True)
CASES = {
    "lone GPUs": WHOLE,
    "one host": replace(WHOLE, hosts=1, gpus=4),
    "groups with feedback": replace(WHOLE, hosts=4, gpus=2, strategy="econtrol"),
    "the delay": replace(WHOLE, gpus=2, settings={"bits": 2, "delay": 1}),
    "shards": SHARDED,
}


def rows_in_bfloat16():
    return ScatteredRows([on_gpu(ENTRIES, dtype=torch.bfloat16)], on_gpu(4 * 128, dtype=torch.int32), 256)


def test_a_launch_costs_the_time_of_its_entries_or_that_of_all_its_passes():
    def costs():
        fused.install(has_triton=True)
        rows = rows_in_bfloat16()
        x = on_gpu(ENTRIES)
        payloads = launches.encode_rows(rows, TILES).repeat(2, 1)
        launches.decode_rows_(rows, payloads[None], TILES)
        launches.copy_rows(rows, x, to_tiles=True)
        launches.encode(x, TILES, Recurrence(), {"error": x}, {"error": x})
        launches.add_decoded_(x, payloads, [0.5, 0.5], TILES)
        return [(each.num_bytes, each.seconds, each.host_seconds) for each in RECORDER.entries if each.name.startswith("triton")]

    num_bytes, seconds, host_seconds = zip(*on_the_machine(costs), strict=True)
    rows = 2 * ENTRIES + 4 * 4 * 128
    payload = TILES.payload_bytes
    assert num_bytes == (
        2 * rows + payload,
        rows + 2 * payload,
        rows + 4 * ENTRIES,
        20 * ENTRIES + payload,
        8 * ENTRIES + 2 * payload,
    )
    kernels = [("encode", 2), ("decode", 2), ("copy", 2), ("encode", 4), ("decode", 4)]
    computing = [ENTRIES * COSTS.FUSED_SECONDS[f"{name} gradients", itemsize] for name, itemsize in kernels]
    moving = [each / COSTS.MEMORY_BYTES_PER_SECOND for each in num_bytes]
    assert seconds == pytest.approx([COSTS.KERNEL_SECONDS + each for each in map(max, computing, moving)])
    assert min(host_seconds) == pytest.approx(COSTS.FUSED_LAUNCH_SECONDS)


def test_the_latest_measurement_of_a_card_like_the_modelled_one_counts(tmp_path):
    rows = ["card,case,ms", "NVIDIA H100 80GB HBM3,launch,1", "NVIDIA H200,launch,2", "Tesla T4,launch,3", "Tesla T4,other,4"]
    (tmp_path / "table.csv").write_text("\n".join(rows))
    assert COSTS.measured_seconds(tmp_path / "table.csv") == {"launch": 0.002}


@pytest.mark.parametrize(("only_reads", "num_races"), [(True, 0), (False, 1)])
def test_two_streams_may_read_the_same_rows_but_not_write_them(only_reads, num_races):
    def races():
        fused.install(has_triton=True)
        rows = rows_in_bfloat16()
        tiles = on_gpu(2, ENTRIES)
        launches.copy_rows(rows, tiles[0], to_tiles=True)
        with torch.cuda.stream(torch.cuda.Stream()):
            launches.copy_rows(rows, tiles[1], to_tiles=only_reads)
        return len(races_in(RECORDER.snapshot()))

    assert on_the_machine(races) == num_races


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_training_codes_with_the_kernels_and_has_no_race(case):
    check = sanitize(case)
    assert not check.races, tables.races_table(check)
    files = {place.partition(":")[0] for place in check.places}
    assert "compression/row_column/launches.py" in files
    assert "compression/row_column/row_blocks.py" not in files


def test_a_kernel_that_does_not_wait_for_its_payloads_is_found():
    assert "triton decode" in tables.races_table(sanitize(WHOLE, changed_product.nobody_waits_for_a_jobs_result))
