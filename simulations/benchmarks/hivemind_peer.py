"""One host's part in `beside_hivemind`, for a Python that has hivemind. It knows no peer but the one that it is given.

hivemind_peer.py dht ADDRESS  |  hivemind_peer.py train PEER ADDRESS|nat FOLDER
"""

import json
import logging
import sys
import time
from pathlib import Path

import torch

STEP_SECONDS, PERIOD, SITES = 0.25, 8, 3


def note(**entry: object) -> None:
    print("diary", json.dumps({"time": time.time(), **entry}), flush=True)


class Listener(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        words = record.getMessage().split()
        if words[:3] == ["Averaged", "parameters", "with"]:
            note(averaged=int(words[3]))


def train(peer: str, address: str, folder: Path) -> None:
    import hivemind

    reach = {"client_mode": True} if address == "nat" else {"host_maddrs": [f"/ip4/{address}/tcp/4243"]}
    dht = hivemind.DHT(initial_peers=[peer], start=True, use_ipfs=False, use_auto_relay=False, **reach)
    model = torch.nn.Sequential(torch.nn.Linear(64, 512), torch.nn.ReLU(), torch.nn.Linear(512, 10))
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="drill",
        optimizer=torch.optim.AdamW(model.parameters()),
        batch_size_per_step=1,
        target_batch_size=PERIOD * SITES,
        use_local_updates=True,
        client_mode=dht.client_mode,  # 1.1.12 fails if this is left to its default
        matchmaking_time=3.0,  # these two as in its quickstart
        averaging_timeout=10.0,
        verbose=True,
    )
    logging.getLogger("hivemind").addHandler(Listener())
    load = optimizer.load_state_from_peers
    optimizer.load_state_from_peers = lambda **named: note(loaded=True) or load(**named)
    while not (folder / "enough").exists():
        time.sleep(STEP_SECONDS)
        model(torch.randn(16, 64)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        note(trained=True)


def serve(address: str) -> None:
    import hivemind

    node = hivemind.DHT(start=True, host_maddrs=[f"/ip4/{address}/tcp/4243"], use_ipfs=False, use_auto_relay=False)
    print("peer", node.get_visible_maddrs()[0], flush=True)
    node.join()


if __name__ == "__main__":
    if sys.argv[1] == "dht":
        serve(sys.argv[2])
    else:
        train(sys.argv[2], sys.argv[3], Path(sys.argv[4]))
