"""An ordinary FSDP2 program, which knows nothing of disttrain. It fine-tunes a small transformer on the bytes of Python's manual.

It is sharded over all processes, and gathers, computes and reduces in bfloat16. It prints its number of parameters, a line for
each step, the seconds of the processor for a median step, and the held-out loss of the weights that it would save.
"""

import argparse
import time
from itertools import pairwise
from pathlib import Path
from pydoc_data.topics import topics
from statistics import median

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

WIDTH, HEADS, BLOCKS, LENGTH, VOCABULARY = 256, 4, 3, 64, 256
HELD_OUT_ROWS = 512
MULTIPLIES_BFLOAT16 = torch.ops.mkldnn._is_mkldnn_bf16_supported()


class Linear(nn.Linear):
    """Multiplies in float32, and rounds the result, on a CPU whose own products in bfloat16 take thirty times as long."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(inputs, outputs, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        if MULTIPLIES_BFLOAT16:
            return super().forward(x)
        return F.linear(x.float(), self.weight.float()).to(x.dtype)


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(width, bias=False)
        self.qkv = Linear(width, 3 * width)
        self.out = Linear(width, width)
        self.feedforward_norm = nn.LayerNorm(width, bias=False)
        self.up = Linear(width, 4 * width)
        self.down = Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = self.qkv(self.attention_norm(x)).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        x = x + self.out(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.down(F.relu(self.up(self.feedforward_norm(x))))


class Transformer(nn.Module):
    def __init__(self, width: int = WIDTH) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, width)
        self.positions = nn.Embedding(LENGTH, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(BLOCKS)))
        self.norm = nn.LayerNorm(width, bias=False)
        self.head = Linear(width, VOCABULARY)

    def forward(self, rows: Tensor) -> Tensor:
        """Returns the mean loss of ``rows [batch, LENGTH + 1]``."""
        logits = self.head(self.norm(self.blocks(self.tokens(rows[:, :-1]) + self.positions.weight)))
        return F.cross_entropy(logits.float().flatten(0, 1), rows[:, 1:].flatten())


def rows_of(text: bytes) -> Tensor:
    return torch.frombuffer(bytearray(text), dtype=torch.uint8).unfold(0, LENGTH + 1, LENGTH + 1)


def rows_of_the_manual(held_out: bool) -> Tensor:
    pages = (page for number, page in enumerate(topics.values()) if (number % 10 == 0) == held_out)
    return rows_of(" ".join(" ".join(pages).split()).encode())


def batches_for(options: argparse.Namespace, rows: Tensor) -> Tensor:
    """Returns this process's rows ``[steps, rows, LENGTH + 1]``."""
    order = torch.Generator().manual_seed(options.seed)
    indices = torch.randint(len(rows), (options.steps, dist.get_world_size(), options.rows), generator=order)
    return rows[indices[:, dist.get_rank()]].long()


def rate_factor(step: int, steps: int) -> float:
    return min(1, (step + 1) / (0.1 * steps), (steps - step) / (0.4 * steps))


def shard(model: Transformer) -> None:
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for part in (*model.blocks, model):
        fully_shard(part, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16))


def train(model: nn.Module, options: argparse.Namespace, rows: Tensor) -> None:
    steps = options.steps
    optimizer = torch.optim.AdamW(model.parameters(), lr=options.lr, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rate_factor(step, steps))
    marks = []
    for step, batch in enumerate(batches_for(options, rows), 1):
        loss = model(batch)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        tell(f"step {step} {loss.item():.4f}")
        marks.append(time.process_time())
    tell(f"processor {median(after - before for before, after in pairwise(marks)):.4f}")


@torch.no_grad()
def held_out_loss(weights: dict[str, Tensor]) -> float:
    whole = Transformer()
    whole.load_state_dict(weights)
    loss = whole(rows_of_the_manual(held_out=True)[:HELD_OUT_ROWS][dist.get_rank() :: dist.get_world_size()].long())
    dist.all_reduce(loss)
    return float(loss) / dist.get_world_size()


def tell(line: str) -> None:
    if dist.get_rank() == 0:
        print(line, flush=True)


def parser_for(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("weights", type=Path, help="a state dict of the pretrained model")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--rows", type=int, default=8, help="the rows of a process in a step")
    parser.add_argument("--lr", type=float, default=2e-5)
    parser.add_argument("--seed", type=int, default=0)
    return parser


def loaded(path: Path) -> Transformer:
    model = Transformer()
    model.load_state_dict(torch.load(path))
    tell(f"parameters {sum(each.numel() for each in model.parameters())}")
    return model


def main() -> None:
    options = parser_for(__doc__).parse_args()
    dist.init_process_group("gloo")
    model = loaded(options.weights)
    shard(model)
    train(model, options, rows_of_the_manual(held_out=False))
    weights = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    tell(f"loss {held_out_loss(weights):.5f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
