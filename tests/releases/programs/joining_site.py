"""A site of an elastic run. Arguments: the door (`Run` or `attach`), the line, the steps, and the site's role.

The role `alone` just trains. The `later` site waits for some steps of the `first`, which is then slow until it has joined.
"""

import sys
import time
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

import disttrain

door, line, steps, role = sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4]
begun, joined = Path("begun"), Path("joined")
torch.manual_seed(role == "later")  # only a snapshot gives the later site the first one's weights
module = nn.Sequential(nn.Linear(3, 6), nn.Tanh(), nn.Linear(6, 1))
optimizer = torch.optim.AdamW(module.parameters(), lr=0.02)
while role == "later" and not begun.exists():
    time.sleep(0.05)
if door == "Run":
    Path(f"{role}.yaml").write_text(f"training: {{steps: {steps}}}\nstrategy: {{name: thin_link, period: 4}}\n")
    site = disttrain.Run.from_config(f"{role}.yaml", [f"run.directory={role}", "recording.report=false"], join=line)
    model, optimizer = site.prepare(module, optimizer)
else:
    model = module
    site = disttrain.attach(model, optimizer, "auto", steps=steps, join=line)
if role == "later":
    joined.write_text(str(site.step))
while not site.should_stop:
    x = torch.randn(8, 3)
    loss = (model(x) - x.prod(1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if door == "Run":
        site.record(loss)
    if site.step >= 20:
        begun.touch()
    time.sleep(0.3 if role == "first" and begun.exists() and not joined.exists() else 0.02)
save_file({name: each.clone() for name, each in site.finish().state_dict().items()}, f"{role}.safetensors")
