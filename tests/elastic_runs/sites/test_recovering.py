"""A site recovers from spoiled weights whatever it trains with."""

import math
import os
from pathlib import Path

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.hashes import sha256_of
from disttrain.hub.store.joining import new_line
from disttrain.worlds import World
from tests.integrations.sites import adamw, line as line, loss_of, network


@pytest.mark.slow
def test_a_site_in_float16_learns_again_after_a_long_round_of_overflows(line: str) -> None:
    torch.manual_seed(0)
    model = network()
    optimizer, scaler = adamw()(model), torch.amp.GradScaler("cpu", init_scale=1024.0)
    exchange = disttrain.attach(model, optimizer, "thin_link", period=48, steps=144, join=line, scaler=scaler)
    while not exchange.should_stop:
        if exchange.step == 2:
            model[0].weight.data.fill_(math.nan)
        with torch.autocast("cpu", torch.float16):
            loss = loss_of(model, torch.randn(32, 16))
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    exchange.finish()
    assert loss < 0.5


def in_a_site_of_two(world: World, folder: Path, line: str, period: int, spoiled: range) -> str:
    """Returns the digest of the result, or the error."""
    os.chdir(folder)
    torch.manual_seed(world.rank)
    model = DistributedDataParallel(network())
    optimizer = adamw()(model)
    exchange = disttrain.attach(model, optimizer, "local_sgd", period=period, steps=64, join=line)
    try:
        while not exchange.should_stop:
            if exchange.step in spoiled:
                model.module[0].weight.data.fill_(math.nan)
            loss_of(model, torch.randn(8, 16)).backward()
            optimizer.step()
            optimizer.zero_grad()
        exchange.finish()
    except RuntimeError as error:
        return repr(error)
    return sha256_of(model.state_dict())


@pytest.mark.slow
def test_all_processes_of_a_site_last_until_a_long_round_brings_it_back(workers, tmp_path: Path) -> None:
    first, second = workers(2, in_a_site_of_two, tmp_path, new_line(str(tmp_path / "store")).text(), 32, range(2, 3))
    assert first == second
    assert first.isalnum()


@pytest.mark.slow
def test_all_processes_of_a_site_that_diverges_say_why(workers, tmp_path: Path) -> None:
    first, second = workers(2, in_a_site_of_two, tmp_path, new_line(str(tmp_path / "store")).text(), 4, range(2, 64))
    assert first == second
    assert first.startswith("SiteDiverged")
