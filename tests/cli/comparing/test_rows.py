"""A row's text becomes the config that its author has meant."""

import pytest

from disttrain.cli.comparing.rates import rates_of, with_rate_factor
from disttrain.cli.comparing.rows import MOST_ROWS, read_row, rows_for, steps_of
from disttrain.compression import EF21
from disttrain.config import RunConfig, amended
from disttrain.core.errors import UserError
from disttrain.strategies import CO2Config, DDPConfig, ThinLinkConfig

OWN = amended(
    RunConfig(),
    ["strategy={name: co2, period: 5, buffers: average}", "optimizer.lr=4e-3", "training={steps: 400, batch_size: 32}"],
)


def brief(text, own=OWN):
    return read_row(text).brief_config(own, workers=4, steps=100)


def test_a_strategys_name_means_its_defaults_and_not_the_configs_settings():
    assert brief("co2").strategy == brief("strategy.name=co2").strategy == CO2Config(buffers="average")
    assert brief("own").strategy == OWN.strategy
    assert brief("period=7").strategy == OWN.strategy.model_copy(update={"period": 7})
    assert brief("thin_link fragments=4").strategy == ThinLinkConfig(fragments=4, buffers="average")
    assert brief("ef21 compressor.name=sign").strategy.feedback == EF21()


def test_strategies_that_average_gradients_still_expect_unused_parameters():
    own = amended(OWN, ["strategy={name: ddp, find_unused_parameters: true}"])
    expects = [brief(name, own).strategy.find_unused_parameters for name in ("ddp", "ef21", "auto", "co2")]
    assert expects == [True, True, True, False]


def test_another_optimizer_begins_as_far_from_its_default_rates_as_the_configs():
    cosmos = brief("cosmos optimizer.rank=4")
    assert (cosmos.strategy, cosmos.optimizer.rank) == (DDPConfig(buffers="average"), 4)
    assert rates_of(cosmos.optimizer) == {"lr": 8e-3, "adamw_lr": 8e-3}
    assert rates_of(with_rate_factor(cosmos, 0.5).optimizer) == {"lr": 4e-3, "adamw_lr": 4e-3}
    assert brief("adamw").optimizer == OWN.optimizer


def test_one_worker_alone_has_one_workers_batch_and_in_a_real_run_all_samples():
    alone = read_row("alone muon")
    assert (alone.workers(4), brief("alone muon").optimizer.name) == (1, "muon")
    assert (brief("alone").training.batch_size, brief("alone").training.steps) == (8, 100)
    assert alone.full_config(OWN, 4).training.steps == 4 * 400


def test_a_federated_row_has_a_client_for_each_worker():
    config = brief("fedamd lr=0.03")
    section = config.federated
    assert (section.clients, section.cohort, section.batch_size, section.lr, steps_of(config)) == (4, 4, 8, 0.03, 96)
    assert with_rate_factor(config, 2.0).federated.lr == 0.06


def test_a_federated_row_keeps_the_optimizer_if_its_algorithm_allows_one():
    assert brief("fedamd").federated.optimizer == brief("fedavg").federated.optimizer == OWN.optimizer
    assert brief("scaffold").federated.optimizer is None


def test_a_brief_training_lacks_what_a_simulation_refuses_and_the_real_one_keeps_it():
    own = amended(OWN, ["training.sharding=fsdp", "checkpoint.best=validation_loss", "recording.tensorboard=true"])
    real = read_row("co2").full_config(own, 4)
    assert (real.is_sharded, real.checkpoint.best, real.recording.tensorboard) == (True, "validation_loss", True)
    simulated = brief("co2", own)
    assert (simulated.is_sharded, simulated.checkpoint.best, simulated.recording.tensorboard) == (False, None, False)


def test_the_usual_rows_have_every_layer_and_none_twice():
    layers = ["alone", "ddp", "quantized", "ef21", "econtrol", "co2", "gossip", "cosmos", "fedamd", "auto", "average_once"]
    assert [row.name for row in rows_for([], OWN)] == [*layers, "own"]
    plain = amended(OWN, ["strategy={name: co2}", "optimizer.name=cosmos"])
    assert [row.name for row in rows_for([], plain)] == [name for name in layers if name != "cosmos"]
    assert [row.name for row in rows_for([], amended(OWN, ["strategy={name: quantized}"]))] == layers
    assert [row.name for row in rows_for(["co2", "ddp", " co2 "], OWN)] == ["alone", "ddp", "co2"]


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("c02", 'did you mean "co2"'),
        ("co2,dpsgd", "give --row once for each row"),
        ("co2 dpsgd", "give --row once for each row"),
        ("fedamd cosmos", "name it alone"),
        ("co2 'period", "no closing quotation"),
        ("", "must be names and settings"),
        ("co2\nperiod=3", "in one line"),
    ],
)
def test_a_text_that_is_no_row_is_refused(text, complaint):
    with pytest.raises(UserError, match=complaint):
        read_row(text)


def test_too_many_rows_are_refused():
    with pytest.raises(UserError, match=f"at most {MOST_ROWS} rows"):
        rows_for(["co2"] * (MOST_ROWS + 1), OWN)
