"""A site recovers from spoiled weights whatever it trains with."""

import math

import torch

import disttrain
from tests.integrations.sites import adamw, line as line, loss_of, network


def test_a_site_in_float16_learns_again_after_a_long_round_of_overflows(line: str) -> None:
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
