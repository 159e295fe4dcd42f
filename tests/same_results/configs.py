"""Trainings from a config: strategies, optimizers, compressors and federated algorithms, simulated and real."""

from itertools import chain

import pytest
from safetensors.torch import load_file

from disttrain.federated import rounds
from tests.same_results.digests import digest, noting_payloads, saved_states
from tests.simulation.commands import federate, simulate
from tests.swaps import swap_to
from tests.training.host_runs import SHARDED, in_turn, succeed
from tests.training.small_run import write_config

pytestmark = pytest.mark.slow

LAYERS = {
    "compressed-row_column": "strategy.compressor.name=row_column optimizer.name=adamw",
    "ef21": "optimizer.name=adamw",
    "econtrol": "optimizer.name=cosmos optimizer.rank=4 optimizer.ns_dtype=float32",
    "econtrol-delay": "strategy.delay=1 strategy.delay_after=4 optimizer.name=adamw",
    "co2-default": "strategy.keeps_progress=true strategy.fits_link=false strategy.period=2 optimizer.name=adamw",
    "gossip": "optimizer.name=adamw",
}
"""In all tables, the strategy is the first part of a training's name."""
THIN = "strategy.link=100kbit strategy.step_time=50ms"
CHANGES = "training.shares=[[3,[6,2]],[11,[3,5]]] training.pace=[[7,[2,1]],[15,[1,1]]]"
REAL = LAYERS | {
    "ddp": "optimizer.name=muon optimizer.ns_dtype=bfloat16",
    "ddp_cast": "optimizer.name=cosmos optimizer.ns_dtype=bfloat16 training.gradient_accumulation=2",
    "compressed-int8": "strategy.compressor.name=int8 strategy.feedback.name=ef14 optimizer.name=adamw",
    "compressed-top_k": "strategy.compressor.name=top_k strategy.feedback.name=ef21",
    "compressed-block_top_k": "strategy.compressor.name=block_top_k strategy.feedback.name=econtrol",
    "compressed-sign": "strategy.compressor.name=sign strategy.feedback.name=ef21_sgdm",
    "compressed-rand_k": "strategy.compressor.name=rand_k strategy.feedback.name=ef14",
    "compressed-qsgd": "strategy.compressor.name=qsgd strategy.feedback.name=none",
    "compressed-cast": "strategy.compressor.name=cast strategy.reducer=two_phase",
    "compressed-power_sgd": "strategy.compressor.name=power_sgd strategy.warmup_steps=3",
    "local": "optimizer.name=soap",
    "local_sgd": "strategy.period=4 strategy.compressor.name=int8",
    "slowmo": "strategy.period=4",
    "diloco": "strategy.period=4 optimizer.name=adamw schedule.name=wsd schedule.constant_ratio=.1 schedule.minimum_lr_ratio=.1",
    "streaming_diloco": "strategy.period=6 strategy.delay=2 strategy.fragments=2",
    "co2": "strategy.period=4 optimizer.name=muon optimizer.ns_dtype=bfloat16",
    "overlap_local_sgd": "strategy.period=4",
    "thin_link": "strategy.period=4",
    "thin_link-muon": "strategy.period=4 optimizer.name=muon optimizer.ns_dtype=bfloat16",
    "thin_link-isotropic": "strategy.isotropic=true strategy.outer_momentum=0.5 strategy.compressor.name=low_bit",
    "thin_link-fragments": "strategy.period=4 strategy.fragments=4 optimizer.name=muon optimizer.ns_dtype=bfloat16",
    "thin_link-shares": "strategy.period=4 strategy.fragments=2 training.shares=[3,1] optimizer.name=adamw",
    "thin_link-pace": "strategy.period=6 strategy.fragments=2 training.pace=[3,1] optimizer.name=adamw",
    "thin_link-changes": f"strategy.period=4 {CHANGES}",
    "ddp-shares": "training.shares=[3,1] training.gradient_accumulation=2",
    "auto-rounds": f"{THIN} optimizer.name=adamw training.steps=40",
    "auto-refined": f"{THIN} optimizer.name=adamw training.steps=256",
    "auto-pulled": f"{THIN} optimizer.name=cosmos optimizer.ns_dtype=bfloat16 training.steps=256",
    "auto-gradients": "strategy.link=10gbit strategy.step_time=1s optimizer.name=adamw",
    "auto-pace": f"{THIN} training.pace=[5,1] training.steps=40",
    "dpsgd": "optimizer.name=adamw schedule.name=wsd",
    "quasi_global_momentum": "",
    "gradient_tracking": "",
    "noloco": "strategy.period=4",
    "choco": "",
    "stochastic_gradient_push": "",
}
ON_HOSTS = LAYERS | {"ddp": "", "ddp_cast": "", "thin_link": "strategy.period=4 strategy.fragments=2 strategy.reducer=gather"}
HOSTS = [
    *((name, (2, 2), kind) for kind in ("whole", "sharded") for name in ON_HOSTS),
    *(("econtrol", (2, 2, 2), kind) for kind in ("whole", "sharded")),
    *((name, (2, 1), "sharded") for name in ("econtrol", "thin_link")),
]
SIMULATED = LAYERS | {
    "ddp": "model.name=gpt partition.name=source",
    "co2": "strategy.period=4 partition.name=iid",
    "dpsgd": "strategy.topology.name=random_matching strategy.communication.name=triggered",
    "choco": "strategy.topology.name=ring strategy.compressor.name=block_top_k",
    "compressed": "strategy.compressor.name=block_top_k strategy.feedback.name=ef21",
    "auto": f"{THIN} training.steps=40",
    "thin_link-uneven": "strategy.period=4 strategy.fragments=2 training.shares=[4,2,2,1,1] training.pace=[2,2,2,2,1]",
}
PAPERS_FEDAMD = ("variant=paper", "large_batch=all", "step_norm=null", "probability=0.5")
FEDERATED = {
    "fedavg": "", "fedyogi": "", "feddyn": "", "scafcom": "",
    "fedamd": "", "fedamd-paper": " ".join(f"federated.algorithm.{each}" for each in PAPERS_FEDAMD),
    "mifa": "federated.participation.name=cyclic", "rerce": "", "fedpage": "", "scallion": "federated.ordering.name=curriculum",
}  # fmt: skip
DIGITS = """
model: {name: mlp, hidden: [16]}
data: {name: digits}
partition: {name: shards}
objective: {name: classification}
federated: {clients: 20, cohort: 6, rounds: 12, local_steps: 3, batch_size: 4, block_size: 4}
"""


def settings_of(name, table):
    words = [swap_to(word.partition("=")[2]) if word.startswith("optimizer.name=") else [word] for word in table[name].split()]
    return [f"strategy.name={name.partition('-')[0]}", *chain.from_iterable(words)]


def results_in(run):
    return {"weights": load_file(run / "model.safetensors"), "states": saved_states(run)}


def train(config, folder, settings, hosts=None):
    """Returns the payloads of this process. Work is divided as the settings say, and never by measured speeds."""
    given = {each.partition("=")[0] for each in settings}
    equal = [f"{key}=equal" for key in ("training.shares", "training.pace") if key not in given]
    with noting_payloads() as sent:
        succeed([in_turn(config, folder, [("run", *settings, *equal)], hosts)])
    return sent


@pytest.mark.parametrize("name", REAL)
def test_processes(launched, tmp_path, record, name):
    sent = launched(2, train, write_config(tmp_path), tmp_path, settings_of(name, REAL))
    assert all(sent) or name == "local"
    record(f"2 processes, {name}", payloads=sent, **results_in(tmp_path / "run"))


@pytest.mark.parametrize(("name", "hosts", "kind"), HOSTS, ids=str)
def test_hosts(launched, tmp_path, record, name, hosts, kind):
    settings = [*settings_of(name, ON_HOSTS), "training.steps=12", "training.batch_size=12"]
    if kind == "sharded":
        settings.append(SHARDED)
    sent = launched(sum(hosts), train, write_config(tmp_path), tmp_path, settings, hosts)
    assert any(sent) or (name, kind) == ("ddp", "sharded")  # there, FSDP sends everything
    record(f"{kind} hosts of {hosts} processes, {name}", payloads=sent, **results_in(tmp_path / "run"))


@pytest.mark.parametrize("name", SIMULATED)
def test_simulated_workers(tmp_path, record, name):
    options = ["--workers", "5", "--gradients", "loop", "training.batch_size=10", *settings_of(name, SIMULATED)]
    with noting_payloads() as sent:
        assert simulate(write_config(tmp_path), tmp_path / "run", *options) == 0
    record(f"5 simulated, {name}", payloads=sent, weights=load_file(tmp_path / "run/model.safetensors"))  # it saves no state


@pytest.mark.parametrize("name", FEDERATED)
def test_clients(tmp_path, monkeypatch, record, name):
    sent = []
    reduce = rounds.reduce

    def noting(block, reply, *rest):
        sent.append(digest([block.message, {kind: part.values for kind, part in reply.items()}]))
        return reduce(block, reply, *rest)

    monkeypatch.setattr(rounds, "reduce", noting)
    config = tmp_path / "digits.yaml"
    config.write_text(DIGITS)
    engine = "serial" if name == "scafcom" else "batched"  # auto would decide by time, and that shows in the last bits
    options = [f"federated.algorithm.name={name.partition('-')[0]}", f"federated.engine={engine}", *FEDERATED[name].split()]
    assert federate(config, tmp_path / "run", *options) == 0
    record(f"clients, {name}", payloads=sent, **results_in(tmp_path / "run"))
