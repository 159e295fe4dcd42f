"""How do the error and the bits of `quantized` change as more processes cut a matrix into thinner shards?

    python -m simulations.benchmarks.full_shard.thin_shards [--processes 2 16 128]

Eight gradients of a block's matrices are rounded as a full shard under FSDP2 rounds them. The error of their mean is divided by
each entry's root mean square, as Adam does. The reference gives every shard a scale for each of its rows and columns.

SmolLM2-135M's gradients are real, from three of its blocks. Those in Llama-8B's shapes are drawn, with the sizes of rows and
columns that SmolLM2's middle block has. It needs the extra hf, and downloads the model.
"""

import argparse
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from disttrain.compression import RowColumn
from disttrain.compression.base import ceil_div
from simulations.benchmarks.full_shard.one_process import Block
from simulations.benchmarks.full_shard.weight_bits import model_and_tokens
from simulations.shared.tables import markdown

SAMPLES, LENGTH = 8, 128
BLOCKS = (2, 15, 29)
LLAMA_8B = ((4096, 4096), (1024, 4096), (1024, 4096), (4096, 4096), (14336, 4096), (14336, 4096), (4096, 14336))


def real_gradients() -> list[list[Tensor]]:
    """Returns each block's gradients ``[SAMPLES, rows, columns]``."""
    model, tokens = model_and_tokens()
    blocks = [[each for each in model.model.layers[number].parameters() if each.ndim == 2] for number in BLOCKS]
    samples = []
    for start in torch.randint(len(tokens) - LENGTH, (SAMPLES,)):
        batch = tokens[None, start : start + LENGTH]
        samples.append(torch.autograd.grad(model(batch, labels=batch).loss, [each for block in blocks for each in block]))
    stacked = iter(map(torch.stack, zip(*samples, strict=True)))
    return [[next(stacked) for _ in block] for block in blocks]


def drawn_like(real: Tensor, rows: int, columns: int) -> Tensor:
    of_rows, of_columns = (real.square().mean((0, axis)).sqrt() for axis in (2, 1))
    sizes = of_rows[torch.randint(len(of_rows), (rows, 1))] * of_columns[torch.randint(len(of_columns), (columns,))]
    return torch.randn(SAMPLES, rows, columns).mul_(sizes / of_rows.mean())


def in_tiles(gradients: Sequence[Tensor], processes: int, num_shards: int) -> tuple[list[Tensor], float]:
    """Returns rounded gradients, and their bits. The ``gradients`` have the first ``num_shards`` of the processes' shards."""
    block = Block([each[0] for each in gradients], num_shards, processes)
    samples = [block.as_parameters(block.rounded_(block.as_rows(sample))) for sample in zip(*gradients, strict=True)]
    bits = 8 * num_shards * block.row_bytes / sum(each[0].numel() for each in gradients)
    return list(map(torch.stack, zip(*samples, strict=True))), bits


def by_shard(gradients: Sequence[Tensor], num_shards: int) -> tuple[list[Tensor], float]:
    rounded = []
    num_bytes = 0
    for each in gradients:
        _, rows, columns = each.shape
        compressor = RowColumn(bits=4).with_columns(columns)
        shards = torch.nn.functional.pad(each, (0, 0, 0, -rows % num_shards)).view(SAMPLES, num_shards, -1)
        payloads = compressor.encode(shards)
        rounded.append(compressor.decode(payloads, shards.shape[-1]).view(SAMPLES, -1, columns)[:, :rows])
        num_bytes += payloads[0].numel()
    return rounded, 8 * num_bytes / sum(each[0].numel() for each in gradients)


def error_of(rounded: Tensor, exact: Tensor) -> float:
    size = exact.square().mean(0).sqrt() + 1e-12
    return float(((rounded.mean(0) - exact.mean(0)) / size).norm() / (exact.mean(0) / size).norm())


def cells_of(blocks: Sequence[Sequence[Tensor]], processes: int, num_shards: int) -> Iterator[str]:
    errors = []
    for gradients in blocks:
        (ours, our_bits), (theirs, their_bits) = in_tiles(gradients, processes, num_shards), by_shard(gradients, num_shards)
        errors += [
            (error_of(one, exact), error_of(other, exact)) for one, other, exact in zip(ours, theirs, gradients, strict=True)
        ]
    yield f"{our_bits:.2f} ({their_bits:.2f})"
    yield f"{max(our for our, _ in errors):.2f} ({max(their for _, their in errors):.2f})"
    yield f"{max(our / their for our, their in errors):.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--processes", type=int, nargs="+", default=[2, 4, 8, 16, 32, 64, 128])
    options = parser.parse_args()
    torch.manual_seed(1)
    real = real_gradients()
    rows = [["SmolLM2-135M", str(each), *cells_of(real, each, each)] for each in options.processes]
    for processes in options.processes:
        num_shards = ceil_div(processes, 16)  # drawn shards are all alike
        shapes = [(num_shards * ceil_div(length, processes), columns) for length, columns in LLAMA_8B]
        drawn = [drawn_like(like, *shape) for like, shape in zip(real[1], shapes, strict=True)]
        rows.append(["Llama-8B's shapes", str(processes), *cells_of([drawn], processes, num_shards)])
    heads = ["bits (the reference's)", "largest error of a matrix (the reference's)", "largest ratio of a matrix's errors"]
    print(markdown(["model", "processes", *heads], rows))


if __name__ == "__main__":
    main()
