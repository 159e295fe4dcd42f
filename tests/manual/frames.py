"""Runs the blocks that are parts of something, in surroundings that the reader would have. Each takes a terminal and a block."""

import json
import os
import re
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch
from ruamel.yaml import YAML
from safetensors.torch import load_file

import disttrain
from disttrain.cli.emulation.command import load_events
from disttrain.cli.emulation.hosts import ImitatedHosts
from disttrain.core.dtensors import is_sharded
from disttrain.hub.store.joining import new_line
from disttrain.worlds import TorchWorld
from tests.manual.belongings import NAMES, MyModel, dataset, loss_function
from tests.manual.terminal import finished_runs, shrunk

BASE = {
    "model": {"name": "plm", "width": 16, "layers": 1, "heads": 2},
    "data": {"name": "text", "paths": ["corpus/"], "sequence_length": 32},
    "training": {"batch_size": 4},
}


def completed(block, path):
    """Writes a config of the block's sections and those of a small run."""
    path.write_text(json.dumps(BASE | YAML(typ="safe").load(block.text)))
    return path


def sections(terminal, block):
    terminal.type(f"disttrain simulate {completed(block, Path('sections.yaml'))} --workers 2")


def script(terminal, block):
    Path("snippet.py").write_text(block.text)
    terminal.type("python snippet.py")


def script_with_the_readers_names(terminal, block):
    Path(block.file).write_text(NAMES + block.text)


def rows_like_this(terminal, block):
    row = json.loads(block.text)
    rows = [row | {"prompt": f"{number}. {row['prompt']}"} for number in range(200)]
    Path("pairs.jsonl").write_text("".join(json.dumps(each) + "\n" for each in rows))


def events(terminal, block):
    Path("events.yaml").write_text(block.text)
    assert len(load_events("events.yaml", ImitatedHosts(2, 2))) == len(block.text.splitlines())


def line_to_join(first_host):
    said = ""
    for line in first_host.process.stderr:
        said += line
        if "disttrain join" in line:
            return line.split()[-1]
    raise AssertionError(said)


def on_the_loopback(words):
    return [re.sub(r"0\.0\.0\.0:\d+", "127.0.0.1:0", word) for word in words]


def train_together(terminal, first, guest):
    """Runs the commands of a first host and a guest side by side. Both must end with the same weights."""
    earlier = finished_runs()
    started = [terminal.start(shrunk(first))]
    try:
        line = line_to_join(started[0])
        started.append(terminal.start([line if word == "LINE" else word for word in guest]))
        for host in started:
            terminal.wait_for(host)
    finally:
        for each in started:
            each.kill()
    first_result, second_result = (json.loads(path.read_text())["weights_sha256"] for path in finished_runs() - earlier)
    assert first_result == second_result


def two_hosts(terminal, block):
    first, guest = block.commands
    train_together(terminal, on_the_loopback(first), guest)


def three_hosts(terminal, block):
    hub, first, guest = block.commands
    serving = terminal.start(on_the_loopback(hub))
    try:
        given = {"CONFIG": "configs/digits.yaml", "ADDRESS": serving.process.stdout.readline().strip()}
        train_together(terminal, [*(given.get(word, word) for word in first), "--min-workers=2"], guest)
    finally:
        serving.kill()


def sharded_sites(terminal, block):
    first, guest = block.commands
    train_together(terminal, ["./store" if word == "ADDRESS" else word for word in first], guest)


def repeated(terminal, block):
    first, again = block.commands
    terminal.wait_for(terminal.start(shrunk(first)))
    terminal.run(again)
    assert "the weights are bitwise the run's" in terminal.said


def with_a_line(terminal, block):
    terminal.variables["LINE"] = new_line("./shared").text()
    terminal.run(*block.commands)
    assert len(list(Path("result").glob("*.distcp"))) == 2


def sharded_trainer(terminal, block):
    terminal.variables["LINE"] = new_line("./for_the_trainer").text()
    assert terminal.call(2, is_sharded_on_cpus, block.text) == [True, True]
    adapter = load_file("result/adapter_model.safetensors")
    assert all(matrix.any() for matrix in adapter.values())


def is_sharded_on_cpus(code):
    """Runs a script of TRL that is written for GPUs."""
    import trl

    from tests.integrations.sharded_trainers import let_accelerate_shard_on_cpus

    let_accelerate_shard_on_cpus()
    trl.SFTConfig = partial(trl.SFTConfig, use_cpu=True, bf16=False, max_length=128)
    return all(map(is_sharded, executed(code).trainer.model.parameters()))


def in_ranks(ranks, function):
    return lambda terminal, block: terminal.call(ranks, function, block.text)


def executed(code, **names):
    exec(code, names)
    return SimpleNamespace(**names)


def step(model, optimizer):
    loss_function(model(dataset.tensors[0]), dataset.tensors[1]).backward()
    optimizer.step()
    optimizer.zero_grad()


def optimizer_alone(code):
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 8), torch.nn.Linear(8, 2))
    before = model[1].weight.clone()
    step(model, executed(code, model=model).optimizer)
    assert not torch.equal(model[1].weight, before)


def loop_under_ddp(code):
    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(MyModel())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    inputs, targets = dataset.tensors
    before = loss_function(model.module(inputs), targets)
    names = executed(code, model=model, optimizer=optimizer, loader=[(inputs, targets)] * 20, loss_function=loss_function)
    assert loss_function(model.module(inputs), targets) < before / 2
    assert names.exchange.traffic.wire_bytes > 0


def validation_in_a_loop(code):
    run = disttrain.Run.from_config("my.yaml", ["training.steps=10", "run.name=validated", "recording.report=false"])
    model, optimizer = run.prepare(MyModel())
    for inputs, targets in run.shard(dataset):
        step(model, optimizer)
        executed(code, run=run, loss=1.0, inputs=inputs, targets=targets, loss_function=loss_function)
    run.finish()
    assert not run.is_main or "validation_loss" in Path(run.directory, "metrics.jsonl").read_text()


def saving_an_exchange(code):
    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model = MyModel()
    optimizer = torch.optim.AdamW(model.parameters())
    exchange = disttrain.attach(model, optimizer, "thin_link")
    for _ in range(9):  # an exchange is under way
        step(model, optimizer)
    executed(code, torch=torch, exchange=exchange, rank=torch.distributed.get_rank())
    exchange.finish()
    assert len(list(Path().glob("exchange-*.pt"))) == 2


def exchange_in_the_background(code):
    torch.distributed.init_process_group("gloo")
    delta = torch.full((1, 3), float(torch.distributed.get_rank()))
    assert executed(code, self=SimpleNamespace(world=TorchWorld()), delta=delta).mean.tolist() == [[0.5] * 3]


def loop_as_a_site(code):
    os.environ["LINE"] = new_line("./shared").text()
    model = MyModel()
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)

    def steps():  # what the block's dots stand for
        for _ in range(2000):
            step(model, optimizer)
            scheduler.step()
            yield

    executed(code, disttrain=disttrain, model=model, optimizer=optimizer, scheduler=scheduler, loader=steps())
    assert scheduler.last_epoch == 1000


def trainer_as_a_site(code):
    from transformers import Trainer, TrainingArguments

    from tests.integrations.hosts import llama, tokens

    os.environ["LINE"] = new_line("./shared").text()
    arguments = TrainingArguments("trained", max_steps=10, use_cpu=True, report_to="none")
    trainer = Trainer(llama(), arguments, train_dataset=[{"input_ids": row, "labels": row} for row in tokens()])
    executed(code, disttrain=disttrain, trainer=trainer)
    assert trainer.state.global_step == 10


def adapters_by_one_byte(code):
    import peft

    Path("one_byte.yaml").write_text(
        "{strategy: {name: one_byte}, optimizer: {name: sgd, momentum: 0}, training: {steps: 5, clip_norm: null}}"
    )
    run = disttrain.Run.from_config("one_byte.yaml", ["recording.report=false"])

    def lora_config(**settings):  # peft knows the layers of published models, but not of this one
        return peft.LoraConfig(**settings, target_modules=["0"])

    given = {"get_peft_model": peft.get_peft_model, "LoraConfig": lora_config, "loss_function": loss_function}
    executed(code, run=run, model=torch.nn.Sequential(MyModel()), dataset=dataset, **given)
    assert run.step == 5
    run.finish()
