"""What a strategy cannot do in somebody else's loop is refused in one sentence, with what to do instead."""

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh

import disttrain
from disttrain.core.errors import UserError
from disttrain.strategies import CO2Config
from tests.integrations.ddp_loop import begun, small_model
from tests.integrations.hosts import llama, quiet, tokens
from tests.integrations.trainers import trainer
from tests.kit import _in_world, run_workers


def attached_twice():
    model, optimizer, _ = begun("ddp")
    disttrain.attach(model, optimizer, "ddp")


def sharded(shard, **options):
    from torch.distributed import fsdp  # takes a second

    model = getattr(fsdp, shard)(small_model(), **options)
    disttrain.attach(model, torch.optim.SGD(model.parameters()), "co2")


def not_in_ddp():
    model = small_model()
    disttrain.attach(model, torch.optim.SGD(model.parameters()), "ddp")


IN_A_LOOP = {
    "attached twice": (attached_twice, "this optimizer already has a strategy: call finish() on it first"),
    "FSDP": (lambda: sharded("fully_shard", mesh=init_device_mesh("cpu", (2,))), "and co2 needs a model on each host"),
    "FSDP, the older": (
        lambda: sharded("FullyShardedDataParallel", device_id=torch.device("cpu")),
        "docs/sharding.md#from-deepspeed-or-fsdp1",
    ),
    "not in DDP": (not_in_ddp, "needs the model in torch's DistributedDataParallel"),
    "no optimizer": (lambda: disttrain.attach(small_model(), None), "needs the optimizer that the loop steps, not NoneType"),
    "no model": (lambda: disttrain.attach("model", None), "attach() takes a module or a Trainer, not str"),
    "an unknown strategy": (lambda: begun("co3"), 'attach(): strategy.name: unknown strategy "co3"; did you mean "co2"'),
    "an unknown setting": (lambda: begun("co2", perod=4), 'attach(): strategy.perod: unknown key; did you mean "period"'),
    "a setting out of range": (lambda: begun(CO2Config(), period=0), "period: must be at least 1"),
}


def answers(world):
    """What each mistake is answered with, by its name."""
    found = {}
    for name, (make_mistake, _) in IN_A_LOOP.items():
        with pytest.raises(Exception) as error:  # noqa: PT011 - the test looks at it
            make_mistake()
        found[name] = type(error.value).__name__, str(error.value)
    return found


@pytest.fixture(scope="module")
def answered(server, tmp_path_factory):
    """All mistakes are made by one pair of workers."""
    return run_workers(server, tmp_path_factory.mktemp("refused"), 2, _in_world, answers, (), timeout=120)


@pytest.mark.parametrize("mistake", IN_A_LOOP)
def test_in_a_loop(answered, mistake):
    for each in answered:
        kind, words = each[mistake]
        assert kind in ("UserError", "ConfigError"), words
        assert IN_A_LOOP[mistake][1] in words


# --- inside trainers, which one process can show -----------------------------------------------------------------------


def test_a_trainer_has_one_strategy(tmp_path):
    quiet()
    each = trainer(tmp_path)
    disttrain.attach(each, strategy="co2")
    with pytest.raises(UserError, match="this trainer has a strategy already"):
        disttrain.attach(each, strategy="ddp")


def test_a_trainer_takes_an_optimizers_config(tmp_path):
    quiet()
    each = trainer(tmp_path)
    with pytest.raises(UserError, match=r"takes an optimizer's config, such as MuonConfig\(\), not AdamW"):
        disttrain.attach(each, torch.optim.AdamW(each.model.parameters()))


def test_a_trainer_that_trains_already(tmp_path):
    quiet()
    each = trainer(tmp_path)
    each.model_wrapped = torch.nn.Sequential(each.model)  # as during train(), and after it
    with pytest.raises(UserError, match=r"attach\(\) comes before train\(\)"):
        disttrain.attach(each)


def test_a_trainer_that_shards(tmp_path):
    quiet()
    each = trainer(tmp_path)
    each.is_fsdp_enabled = True
    with pytest.raises(UserError, match=r"`fsdp_version: 2`.*docs/sharding\.md#from-deepspeed-or-fsdp1"):
        disttrain.attach(each)


def lightning_trainer(optimizers=1, **hooks):
    """A module and a trainer for one step, in this process."""
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model, self.automatic_optimization = llama(), False

        def training_step(self, batch, _):
            pass

        def configure_optimizers(self):
            return [torch.optim.SGD(self.parameters()) for _ in range(optimizers)]

    quiet()
    model = Model()
    for name, hook in hooks.items():
        setattr(model, name, hook)
    return model, lightning.Trainer(
        accelerator="cpu", devices=1, max_steps=1, logger=False, enable_progress_bar=False, enable_model_summary=False,
        enable_checkpointing=False,
    )  # fmt: skip


def test_optimizers_of_the_same_parameters_in_lightning():
    model, each = lightning_trainer(optimizers=2)
    disttrain.attach(each, strategy="co2")
    with pytest.raises(UserError, match="a parameter is in several of the optimizers"):
        each.fit(model, torch.utils.data.DataLoader(tokens()))


def test_lightnings_trainer_that_trains_already():
    model, each = lightning_trainer(on_train_start=lambda: disttrain.attach(each))
    with pytest.raises(UserError, match=r"attach\(\) comes before fit\(\)"):
        each.fit(model, torch.utils.data.DataLoader(tokens()))


def test_lightnings_module_makes_the_optimizer():
    model, each = lightning_trainer()
    with pytest.raises(UserError, match=r"return it from configure_optimizers\(\)"):
        disttrain.attach(each, torch.optim.SGD(model.parameters()))


def test_lightnings_trainer_has_one_strategy():
    _, each = lightning_trainer()
    disttrain.attach(each)
    with pytest.raises(UserError, match="this trainer has a strategy already"):
        disttrain.attach(each)
