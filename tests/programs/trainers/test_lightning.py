"""Lightning's Trainer on two workers: its checkpoints, its averages, its logs, and how it starts again."""

import csv
import pickle
import subprocess
import sys
from importlib import import_module

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import disttrain
from disttrain.core.hashes import sha256_of
from disttrain.recording.report.reading import read_run
from tests.integrations.hosts import digest, outcome, rank, run_situations, said
from tests.kit import _call, run_workers
from tests.sockets import bytes_sent, bytes_sent_at_the_end

pytestmark = pytest.mark.slow
FROZEN_BYTES = 4 * 500_000
SITUATIONS = []


def situation(function):
    SITUATIONS.append(function)
    return function


@pytest.fixture(scope="module")
def pair(server, tmp_path_factory):
    arguments = tmp_path_factory.mktemp("lightning"), SITUATIONS
    return run_workers(server, tmp_path_factory.mktemp("pair"), 2, _call, run_situations, arguments, timeout=300)


def library():
    return import_module("lightning.pytorch")


def data(seed, rows):
    teacher = torch.randn(16, 8, generator=torch.Generator().manual_seed(0)) / 4
    inputs = torch.randn(rows, 16, generator=torch.Generator().manual_seed(seed))
    return inputs, inputs @ teacher


def regression(package=None, fails_at=None):
    class Regression((package or library()).LightningModule):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.net = nn.Sequential(nn.Linear(16, 512), nn.BatchNorm1d(512), nn.Linear(512, 8))
            self.frozen = nn.Parameter(torch.ones(FROZEN_BYTES // 4), requires_grad=False)
            self.register_buffer("mask", torch.ones(FROZEN_BYTES // 4))
            self.validated, self.failures = {}, [fails_at]

        def training_step(self, batch, _):
            if self.global_step in self.failures:
                raise ArithmeticError(self.failures.pop())
            return nn.functional.mse_loss(self.net(batch[0]), batch[1])

        def validation_step(self, batch, _):
            self.validated[self.global_step] = sha256_of(self.net.state_dict())
            self.log("val_loss", nn.functional.mse_loss(self.net(batch[0]), batch[1]), sync_dist=True)

        def test_step(self, batch, number):
            pass

        def configure_optimizers(self):
            return torch.optim.AdamW(self.net.parameters(), 1e-3)

    return Regression()


def prepared(folder, callbacks=(), workers=2, package=None, strategy="thin_link", **options):
    """A trainer for three epochs of eight steps that keeps every checkpoint, and the strategy's handle."""
    package = package or library()
    if not any(isinstance(each, package.callbacks.ModelCheckpoint) for each in callbacks):
        callbacks = [*callbacks, package.callbacks.ModelCheckpoint(folder, "{step}", monitor="val_loss", save_top_k=-1)]
    usual = {"max_epochs": 3, "logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = package.Trainer(
        accelerator="cpu", devices=workers, strategy="ddp" if workers > 1 else "auto", use_distributed_sampler=False,
        callbacks=list(callbacks), **usual | options,
    )  # fmt: skip
    return trainer, disttrain.attach(trainer, strategy=strategy, **{"period": 3} if strategy == "thin_link" else {})


def fit(trainer, module=None, checkpoint=None):
    module = module or regression()
    training, validation = (DataLoader(TensorDataset(*each), 16) for each in (data(2 + rank(), 128), data(1, 16)))
    trainer.fit(module, training, validation, ckpt_path=checkpoint)
    return module


def in_checkpoint(path):
    weights = torch.load(path)["state_dict"]
    return sha256_of({name.removeprefix("net."): value for name, value in weights.items() if name.startswith("net.")})


def observed(folder, **options):
    """What a run has validated, saved and ended with, and its bytes."""
    received, before = said(), bytes_sent()
    trainer, exchange = prepared(folder, **options)
    module = fit(trainer)
    torch.distributed.barrier()
    return {
        "validated": {step: weights for step, weights in module.validated.items() if step},
        "saved": {int(path.stem.removeprefix("step=")): in_checkpoint(path) for path in folder.glob("*.ckpt")},
        "result": sha256_of(module.net.state_dict()),
        "weights": digest(module),
        "sent": bytes_sent_at_the_end() - before,
        "counted": exchange.attached.strategy.world.traffic.wire_bytes,
        "said": received(),
        "folder": folder,
    }


@situation
def plain(folder):
    return observed(folder, logger=library().loggers.CSVLogger(folder), log_every_n_steps=5)


@situation
def only_weights(folder):
    saving = library().callbacks.ModelCheckpoint(folder, "{step}", save_top_k=-1, save_weights_only=True)
    return observed(folder, callbacks=[saving])


def with_two_optimizers():
    module = regression()
    module.automatic_optimization = False
    loss_of = module.training_step

    def training_step(batch, batch_idx):
        module.manual_backward(loss_of(batch, batch_idx))
        for optimizer in module.optimizers():
            optimizer.step()
            optimizer.zero_grad()

    module.training_step = training_step
    module.configure_optimizers = lambda: [torch.optim.AdamW(part.parameters(), 1e-3) for part in (module.net[:2], module.net[2])]
    return module


@situation
def two_optimizers(folder):
    trainer, exchange = prepared(folder)
    straight = fit(trainer, with_two_optimizers())
    resumed = fit(prepared(folder / "again")[0], with_two_optimizers(), folder / "step=16.ckpt")
    return exchange.step, sha256_of(straight.net.state_dict()), sha256_of(resumed.net.state_dict())


def test_two_optimizers_train_and_resume_as_one(pair):
    expected = outcome(pair, plain)[0]["result"]
    assert [tuple(each) for each in outcome(pair, two_optimizers)] == [(24, expected, expected)] * 2


@pytest.mark.parametrize("which", [plain, only_weights])
def test_checkpoints_hold_what_was_validated_and_the_last_one_the_result(pair, which):
    one, other = outcome(pair, which)
    assert list(one["validated"]) == [8, 16, 24]
    assert one["validated"] == other["validated"] == one["saved"]
    assert one["result"] == other["result"] == one["saved"][24]


def test_neither_the_start_nor_a_checkpoint_sends_what_the_others_do_not_need(pair):
    """The trained weights have 55 kB, a worker's state several times that, and the frozen ones 4 MB."""
    for each in outcome(pair, plain):
        assert each["sent"] < 120_000


def test_bytes_and_waiting_are_in_lightnings_logs_and_in_a_report(pair):
    each = outcome(pair, plain)[0]
    logs = each["folder"] / "lightning_logs" / "version_0"
    with (logs / "metrics.csv").open() as file:
        rows = [row for row in csv.DictReader(file) if row["disttrain/sent_bytes"]]
    assert [int(row["step"]) for row in rows] == [4, 9, 14, 19, 23]
    assert float(rows[0]["disttrain/sent_bytes"]) < float(rows[-1]["disttrain/sent_bytes"]) == each["counted"]
    assert all(0 < float(row["disttrain/waiting_ratio"]) < 1 for row in rows)
    run = read_run(logs)
    assert [record["step"] for record in run.records if "loss" in record] == [5, 10, 15, 20]
    assert [record["step"] for record in run.records if "validation_loss" in record] == [8, 16, 24]
    assert each["said"].endswith(f"disttrain report {logs}")


@situation
def after_the_fit(folder):
    trainer, _ = prepared(folder, max_epochs=1)
    module = fit(trainer)
    before, loader = bytes_sent(), DataLoader(TensorDataset(*data(1, 16)), 16)
    module.net[2].bias.data.fill_(rank())
    trainer.test(module, loader, verbose=False)
    trainer.validate(module, loader, verbose=False)
    return bytes_sent_at_the_end() - before, module.net[2].bias.tolist()


def test_testing_sends_only_what_differs(pair):
    for sent, bias in outcome(pair, after_the_fit):
        assert sent < 20_000
        assert bias == [0] * 8


# --- averages of the weights -------------------------------------------------------------------------------------------------


def ema():
    return library().callbacks.EMAWeightAveraging(decay=0.8)


@situation
def moving_average(folder):
    return observed(folder, callbacks=[ema()])


@situation
def moving_average_under_gossip(folder):
    return observed(folder, callbacks=[ema()], strategy="dpsgd")


@situation
def stochastic_average(folder):
    return observed(folder, callbacks=[library().callbacks.StochasticWeightAveraging(1e-3, swa_epoch_start=2)])


@pytest.mark.parametrize("which", [moving_average, moving_average_under_gossip])
def test_all_validate_and_save_one_average(pair, which):
    one, other = outcome(pair, which)
    assert one["validated"] == other["validated"] == one["saved"]
    assert one["result"] == other["result"] == one["saved"][24] != outcome(pair, plain)[0]["result"]


def test_an_average_costs_no_weights_on_the_link(pair):
    assert outcome(pair, moving_average)[0]["counted"] < outcome(pair, plain)[0]["counted"] + 30_000


def test_stochastic_weight_averaging_ends_as_one_model(pair):
    one, other = outcome(pair, stochastic_average)
    assert one["result"] == other["result"] != outcome(pair, plain)[0]["result"]


@situation
def stopped_early(folder):
    average = ema()
    stopping = library().callbacks.EarlyStopping("val_loss", mode="max", patience=1)
    trainer, _ = prepared(folder, [average, stopping], max_epochs=9)
    return digest(fit(trainer)), digest(average._average_model.module), trainer.global_step


def test_a_run_that_stops_early_ends_with_the_average(pair):
    one, other = outcome(pair, stopped_early)
    assert one == other == (one[0], one[0], 16)


# --- starting again ----------------------------------------------------------------------------------------------------------


@situation
def resumed(folder):
    """The digests of runs that go on from a checkpoint: with an average, in the layout of version 0.1, and after a failure."""
    found = {"average": digest(fit(prepared(folder, [ema()])[0], checkpoint=folder.with_name("moving_average") / "step=8.ckpt"))}
    path = folder.with_name("plain") / "step=8.ckpt"
    old, states = torch.load(path), [torch.load(f"{path}.exchange_{worker}.pt") for worker in range(2)]
    keys = ("parameters", "optimizer", "strategy", "worker")
    old["callbacks"]["Exchange"] = {"workers": [{key: state[key] for key in keys} for state in states]}
    torch.save(old, folder / f"old-{rank()}.ckpt")
    found["old"] = digest(fit(prepared(folder / "old")[0], checkpoint=folder / f"old-{rank()}.ckpt"))
    trainer, _ = prepared(folder / "failed")
    module = regression(fails_at=12)
    with pytest.raises(ArithmeticError):
        fit(trainer, module)
    found["failed"] = digest(fit(trainer, module, folder / "failed" / "step=8.ckpt"))
    return found


def test_resuming_is_bitwise(pair):
    whole, averaged = (outcome(pair, which)[0]["weights"] for which in (plain, moving_average))
    assert outcome(pair, resumed) == [{"average": averaged, "old": whole, "failed": whole}] * 2


@situation
def rotated(folder):
    fit(prepared(folder, [library().callbacks.ModelCheckpoint(folder, "{step}")])[0])
    torch.distributed.barrier()
    return sorted(path.name for path in folder.iterdir())


def test_the_workers_files_are_removed_with_their_checkpoint(pair):
    assert outcome(pair, rotated)[0] == ["step=24.ckpt", "step=24.ckpt.exchange_0.pt", "step=24.ckpt.exchange_1.pt"]


def other_number(folder):
    workers, received = torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1, said()
    trainer, _ = prepared(folder.parent / str(workers), workers=workers)
    return digest(fit(trainer, checkpoint=folder.parent / "step=8.ckpt")), trainer.global_step, received()


def among_three(folder):
    torch.distributed.init_process_group("gloo")
    return run_situations(folder, [other_number])


def test_more_or_fewer_workers_go_on_from_the_checkpoints_model(pair, launched):
    folder = outcome(pair, plain)[0]["folder"]
    for workers in (launched(3, among_three, folder), [run_situations(folder, [other_number])]):
        results = outcome(workers, other_number)
        assert {each[:2] for each in results} == {(results[0][0], 24)}
        assert f"the number of workers was 2 and is {len(results)} now" in results[0][2]


# --- the package -------------------------------------------------------------------------------------------------------------

WITHOUT_LIGHTNING = """
import sys
sys.modules["lightning"] = None
import pathlib, pytorch_lightning, tests.programs.trainers.test_lightning as test
trainer, exchange = test.prepared(pathlib.Path(sys.argv[1]), workers=1, package=pytorch_lightning, max_epochs=1)
test.fit(trainer, test.regression(pytorch_lightning))
assert exchange.attached.counts.steps == 8
"""


def test_pytorch_lightning_alone_is_enough(tmp_path, request):
    paths = f"import sys; sys.path.insert(0, {str(request.config.rootpath)!r})"
    subprocess.run([sys.executable, "-c", paths + WITHOUT_LIGHTNING, str(tmp_path)], check=True, cwd=tmp_path)


def test_a_trainer_can_be_pickled_for_ddp_spawn(tmp_path):
    copy = pickle.loads(pickle.dumps(prepared(tmp_path, workers=1, max_epochs=1)[0]))
    fit(copy)
    assert copy.callbacks[-1].handle.attached.counts.steps == 8


def clipped(folder, strategy, settings, hooks):
    """Returns the norms of the gradients that the optimizer applies, and the weights. All gradients exceed the bound."""
    package, received, norms = library(), said(), []
    module = regression()
    module.__class__ = type("Hooked", (type(module),), dict.fromkeys(hooks, lambda *_: None))
    silent = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}
    trainer = package.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", use_distributed_sampler=False, max_epochs=6, gradient_clip_val=0.01,
        limit_val_batches=0, default_root_dir=folder, **silent,
    )  # fmt: skip
    exchange = disttrain.attach(trainer, strategy=strategy, **settings)

    def note(*_):
        gradients = [each.grad for each in module.net.parameters() if each.grad is not None]
        if gradients:
            norms.append((float(nn.utils.get_total_norm(gradients)), exchange.attached.route.waits_for_the_step))

    optimizer = module.configure_optimizers()
    optimizer.register_step_post_hook(note)
    module.configure_optimizers = lambda: optimizer
    fit(trainer, module)
    return norms, digest(module), received()


SLOW_LINK = {"link": "75kbit", "step_time": "1s"}


@pytest.mark.parametrize(("strategy", "settings"), [("ddp_cast", {"delay": 1, "delay_after": 2}), ("auto", SLOW_LINK)])
def test_under_a_delay_the_mean_is_clipped(launched, tmp_path, strategy, settings):
    (norms, weights, words), (_, other, _) = launched(2, clipped, tmp_path, strategy, settings, ())
    assert weights == other
    assert sum(is_delayed for _, is_delayed in norms) > 10, words
    assert [norm for norm, _ in norms] == pytest.approx([0.01] * len(norms), rel=1e-3)


def test_auto_does_not_delay_gradients_on_which_a_module_may_act(launched, tmp_path):
    norms, _, words = launched(2, clipped, tmp_path, "auto", SLOW_LINK, ("on_after_backward",))[0]
    assert not any(is_delayed for _, is_delayed in norms)
    assert "does not know this loop" in words
