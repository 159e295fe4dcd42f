"""An ordinary FSDP2 program, which knows nothing of disttrain. A small transformer learns the bytes of Python's standard library.

It is sharded over all processes, and gathers, computes and reduces in bfloat16. It prints its number of parameters, a line for
each step, and the held-out loss of the weights that it would save.
"""

import argparse
import sysconfig
from pathlib import Path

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
    def __init__(self, width: int = WIDTH, blocks: int = BLOCKS) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, width)
        self.positions = nn.Embedding(LENGTH, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(blocks)))
        self.norm = nn.LayerNorm(width, bias=False)
        self.head = Linear(width, VOCABULARY)
        for table in (self.tokens, self.positions):
            nn.init.normal_(table.weight, std=0.1)

    def forward(self, rows: Tensor) -> Tensor:
        """Returns the mean loss of ``rows [batch, LENGTH + 1]``."""
        logits = self.head(self.norm(self.blocks(self.tokens(rows[:, :-1]) + self.positions.weight)))
        return F.cross_entropy(logits.float().flatten(0, 1), rows[:, 1:].flatten())


def rows_of(held_out: bool) -> Tensor:
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = bytearray().join(file.read_bytes() for number, file in enumerate(files) if (number % 10 == 0) == held_out)
    return torch.frombuffer(text, dtype=torch.uint8).unfold(0, LENGTH + 1, LENGTH + 1)


def rate_factor(step: int, steps: int) -> float:
    return min(1, (step + 1) / (0.1 * steps), (steps - step) / (0.4 * steps))


def train(model: nn.Module, options: argparse.Namespace) -> None:
    steps = options.steps
    optimizer = torch.optim.AdamW(model.parameters(), lr=options.lr, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rate_factor(step, steps))
    rows = rows_of(held_out=False)
    batches = torch.randint(len(rows), (steps, dist.get_world_size(), options.rows))[:, dist.get_rank()]
    for step, batch in enumerate(batches, 1):
        loss = model(rows[batch].long())
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        tell(f"step {step} {loss.item():.4f}")


@torch.no_grad()
def held_out_loss(model: nn.Module) -> float:
    whole = Transformer()
    whole.load_state_dict(get_model_state_dict(model, options=StateDictOptions(full_state_dict=True)))
    rows = rows_of(held_out=True)
    spread = rows[:: len(rows) // HELD_OUT_ROWS][:HELD_OUT_ROWS]
    loss = whole(spread[dist.get_rank() :: dist.get_world_size()].long())
    dist.all_reduce(loss)
    return float(loss) / dist.get_world_size()


def tell(line: str) -> None:
    if dist.get_rank() == 0:
        print(line, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=128)
    parser.add_argument("--rows", type=int, default=8, help="the rows of a process in a step")
    parser.add_argument("--lr", type=float, default=2e-3)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    dist.init_process_group("gloo")
    torch.manual_seed(options.seed)
    model = Transformer()
    tell(f"parameters {sum(each.numel() for each in model.parameters())}")
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for part in (*model.blocks, model):
        fully_shard(part, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16))
    train(model, options)
    tell(f"loss {held_out_loss(model):.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
