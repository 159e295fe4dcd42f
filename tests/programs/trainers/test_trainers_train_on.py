"""Two Trainers through a real hub: one makes its steps while the other is frozen or evaluates, and while the hub is away."""

import json
import os
import signal
import time

import pytest

import disttrain
from disttrain.hub.store.joining import OwnHub, new_line
from tests.integrations.hosts import digest, llama, quiet, tokens
from tests.waiting import wait_until

STEPS, STEP_SECONDS, STEPS_IN_A_FAULT = 900, 0.05, 130


def site(folder, line):
    import torch
    from transformers import Trainer, TrainerCallback, TrainingArguments

    quiet()
    torch.set_num_threads(1)
    os.chdir(folder)

    class Noting(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            is_alone = len(exchange.attached.strategy.world.site_slots) < 2
            time.sleep(1.0 if is_alone else STEP_SECONDS)
            entry = [len(exchange.attached.strategy.world.log.last.contributors), exchange.traffic.exposed_seconds]
            with (folder / "steps").open("a") as file:
                file.write(json.dumps(entry) + "\n")
            control.should_evaluate = (folder / "evaluate").exists()

        def on_evaluate(self, *_, **__):
            wait_until(lambda: not (folder / "evaluate").exists(), seconds=300)

    rows = [{"input_ids": each, "labels": each} for each in tokens()]
    usual = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "per_device_train_batch_size": 2}
    arguments = TrainingArguments(str(folder), max_steps=STEPS, save_steps=50, save_total_limit=1, **usual)
    trainer = Trainer(llama(), arguments, train_dataset=rows, eval_dataset=rows[:4], callbacks=[Noting()])
    exchange = disttrain.attach(trainer, strategy="auto", join=line)
    trainer.train()
    (folder / "result").write_text(
        json.dumps([digest(trainer.model), trainer.state.global_step, exchange.summary()["lost_workers"]])
    )


@pytest.mark.slow
def test_a_trainer_waits_for_no_frozen_site_no_evaluation_and_no_hub(server, tmp_path):
    healthy, other = folders = [tmp_path / "healthy", tmp_path / "other"]
    hubs = [OwnHub("127.0.0.1", tmp_path / "hub")]
    line = new_line(hubs[0].address).text()
    sites = [server.Process(target=site, args=(folder, line), daemon=True) for folder in folders]

    def steps():
        return [json.loads(each) for each in (healthy / "steps").read_text().split("\n")[:-1]]

    def seconds_waited_during(begin, end):
        known = len(steps())
        wait_until(lambda: [each[0] for each in steps()[known:]][-20:] == [2] * 20, seconds=200)
        before = steps()
        begin()
        wait_until(lambda: len(steps()) > len(before) + STEPS_IN_A_FAULT, seconds=200)
        waited = steps()[-1][1] - before[-1][1]
        end()
        return waited

    try:
        for folder, process in zip(folders, sites, strict=True):
            folder.mkdir()
            (folder / "steps").touch()
            process.start()
        faults = [
            (lambda: os.kill(sites[1].pid, signal.SIGSTOP), lambda: os.kill(sites[1].pid, signal.SIGCONT)),
            ((other / "evaluate").touch, (other / "evaluate").unlink),
            (hubs[0].close, lambda: hubs.append(OwnHub("127.0.0.1", tmp_path / "hub"))),
        ]
        assert max(seconds_waited_during(*fault) for fault in faults) < 3, "only a checkpoint may wait, for rounds on time"
        wait_until(lambda: not any(process.is_alive() for process in sites), seconds=200)
    finally:
        for process in sites:
            process.kill()
        hubs[-1].close()
    first, second = (json.loads((folder / "result").read_text()) for folder in folders)
    assert first == second == [first[0], STEPS, {}]
