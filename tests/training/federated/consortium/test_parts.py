"""A site's last word on files and code, and the readers of what others have written."""

import json
import re
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from hypothesis import given, strategies as st

from disttrain.compression import BlockTopK, Identity, LowBit, RandK, ScaledSign, TopK
from disttrain.config import RunConfig, load_config
from disttrain.core.errors import UserError
from disttrain.core.frozen_base import running_hashes
from disttrain.federated import FederatedConfig
from disttrain.federated.model_layout import ModelLayout, TensorEntry
from disttrain.federated.work import Part
from disttrain.simulation.in_process import first_model
from disttrain.tasks.data.base import ClassificationTask, PairTask, TokenTask, data_sources
from disttrain.tasks.data.digits import DigitsConfig
from disttrain.tasks.models.base import models
from disttrain.tasks.objectives.base import objectives
from disttrain.training.federated.clients.own_data import OwnDataProblem
from disttrain.training.federated.clients.site_data import CorpusData
from disttrain.training.federated.clients.site_model import SiteModel
from disttrain.training.federated.consortium import terms
from disttrain.training.federated.consortium.messages import SiteOffer
from disttrain.training.federated.consortium.model_parts import ModelParts
from disttrain.training.federated.consortium.replies import ReplyFormat, SiteReply
from disttrain.training.federated.consortium.server import Server
from disttrain.training.federated.consortium.states import States, StateVersion
from disttrain.training.federated.simulated.model_problem import ModelProblem
from disttrain.training.federated.simulated.sites import recorded_clients
from tests.fake_cuda import FakeCuda
from tests.fake_machine import machine
from tests.federated.quadratics import Quadratics, work
from tests.training.federated.consortium.study import TINY, ended

OURS = ["data.paths=[ours.jsonl]"]


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "patients").mkdir()
    (tmp_path / "study.yaml").write_text(TINY)


@pytest.mark.parametrize(
    ("published", "key"),
    [
        ("data: {name: answers, chat_template: patients/list.txt}", "data.chat_template"),
        ("data: {name: answers, tokenizer: patients}", "data.tokenizer"),
        ("model: {name: huggingface, path: patients}", "model.path"),
        ("model: {name: huggingface, path: ~/patients}", "model.path"),
        ("model: {name: huggingface, config: {attn_implementation: some/kernel}}", "attn_implementation"),
        ("model: {name: huggingface, path: some/model, revision: ../../patients}", "model.revision"),
        ("training: {initial_weights: patients}", "training.initial_weights"),
        ("federated: {participation: {name: trace, path: patients/list.csv}}", "participation.path"),
    ],
)
def test_a_site_uses_no_file_that_only_the_owner_names(here, published, key):
    with pytest.raises(UserError, match=f"{key}.*has not named itself"):
        terms.at_a_site(published, OURS)


def test_every_setting_with_free_text_is_known_to_name_a_file_or_not():
    """A new one that names a file belongs into ``terms.FILES``."""
    texts = set()
    for section, registry in (("data", data_sources), ("model", models), ("objective", objectives)):
        for kind in (registry[name] for name in registry.names() if registry[name].__module__.startswith("disttrain.")):
            texts |= {
                f"{section}.{key}"
                for key, field in kind.model_fields.items()
                if re.search(r"\bstr\b|Path", str(field.annotation))
            }
    code = {f"{section}.{key}" for section in ("data", "model", "objective") for key in ("target", "arguments")}
    columns = {f"data.{key}" for key in ("field", "prompt", "answer", "chosen", "rejected", "label")}
    assert texts - terms.FILES.keys() - code - columns == {
        "model.config",
        "model.revision",
        "model.base_revision",
        "data.tokenizer_revision",
    }


def test_a_site_that_cannot_read_the_terms_of_a_later_release_names_it(here):
    stamp = "# written by disttrain 9.1.0, format 999\n"
    assert terms.at_a_site(stamp + "federated: {rounds: 3}", []).federated.rounds == 3
    with pytest.raises(UserError, match=r"owner has disttrain 9\.1\.0, and this site has .*federated\.newer: unknown key"):
        terms.at_a_site(stamp + "federated: {newer: 3}", [])


def test_the_owner_chooses_neither_a_sites_data_nor_its_folder_nor_a_tracker(here):
    published = TINY.replace("report: false", "wandb: {project: theirs}") + "run: {directory: patients}"
    with pytest.raises(UserError, match="name this site's data"):
        terms.at_a_site(published, [])
    config = terms.at_a_site(published, OURS)
    assert (config.data.paths, config.run.directory, config.recording.wandb) == (["ours.jsonl"], None, None)
    with pytest.raises(UserError, match="owner decides"):
        terms.at_a_site(published, [*OURS, "federated.lr=1"])


def test_a_site_runs_no_code_unasked(study):
    for place in ("owner", "east"):
        (study.folder / place / "theirs.py").write_text("open('has_run', 'w').close()")
    study.own("imports=[theirs]")
    assert "add --yes" in ended(study.join("east"), 2)
    assert not (study.folder / "east/has_run").exists()


@pytest.mark.parametrize(
    "setting", ["dropout=0.1", "decentralized={}", "participation.name=weighted", "waiting.name=overcommit", "engine=ray"]
)
def test_what_is_only_simulated_is_refused(here, setting):
    with pytest.raises(UserError, match=setting.partition("=")[0]):
        terms.check(load_config("study.yaml", [f"federated.{setting}"]))


@pytest.mark.parametrize("device", ["cpu", "cuda:0"])
def test_a_sites_gradients_are_those_of_a_partitions_client(device):
    sections = {"model": {"name": "mlp"}, "objective": {"name": "classification"}, "federated": {}}
    config = RunConfig.model_validate_json(json.dumps(sections | {"training": {"precision": "fp32"}}))
    corpus, client, draws = DigitsConfig().build(0), torch.tensor([0]), torch.tensor([[5, 2**40, 7]])
    parts = [np.arange(len(corpus.train))]
    reference = ModelProblem(first_model(config, corpus.task), config.objective, corpus.train, parts, 0, 2, "loop")
    y = 2 * reference.start[None]
    expected = [reference.gradients(y, client, each) for each in (draws, None)]
    with nullcontext() if device == "cpu" else machine(FakeCuda()):
        module = first_model(config, corpus.task).to(device)
        own = OwnDataProblem(SiteModel(module, [CorpusData(corpus, config.objective)], config), 0)
        got = [own.gradients(y, client, each) for each in (draws, None)]
        assert own.validate({"x": y[0]}).keys() == {"loss", "accuracy"}
    torch.testing.assert_close(got, expected)


@pytest.mark.parametrize("task", [TokenTask(9, 4), PairTask(9, 4), ClassificationTask((1, 8), 3)])
def test_a_task_reaches_the_owner(task):
    assert SiteOffer.decode(SiteOffer.of(task).encode()).as_task() == task


@pytest.mark.parametrize(
    "up", [Identity(), ScaledSign(), LowBit(), TopK(ratio=0.3), BlockTopK(ratio=0.3), RandK(ratio=0.3)], ids=str
)
@given(changes=st.dictionaries(st.integers(0, 999), st.integers(0, 255)), length=st.none() | st.integers(0, 99))
def test_any_payload_is_an_answer_or_none(up, changes, length):
    x, doing = torch.linspace(-1, 1, 20), work(Quadratics(1, 20), [0])
    part, form = doing.send(x[None], None if up == Identity() else up), ReplyFormat(FederatedConfig(up=up), x)
    payload = bytearray(form.encode(SiteReply({"delta": part}, doing.ledger)).numpy())
    assert torch.equal(form.decode(payload).reply["delta"].values, part.values)
    for place, byte in changes.items():
        payload[place % len(payload)] = byte
    if answer := form.decode(payload[:length]):
        assert answer.reply["delta"].values.shape == (1, 20)
        assert 0 <= float(answer.reply["delta"].weights) <= 2**40


@pytest.mark.parametrize("damage", [lambda data: b"", lambda data: data[:-1], lambda data: data[:-1] + b"\x01"])
def test_a_damaged_state_is_not_used(tmp_path, damage):
    states = States(tmp_path)
    states.save(StateVersion(1, 0), {"control": torch.ones(4)}, {})
    (path,) = tmp_path.iterdir()
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(UserError, match="damaged"):
        states.load(StateVersion(1, 0))


@pytest.mark.parametrize(("step", "clients"), [(2, "[0]"), (1, "[-1]"), (1, "[3]"), (1, "0"), (1, "[")])
def test_damaged_records_are_not_repeated(tmp_path, step, clients):
    (tmp_path / "rounds.jsonl").write_text(f'{{"step": {step}, "asked": [], "contributors": {clients}}}\n')
    with pytest.raises(UserError, match="--repeat"):
        recorded_clients(tmp_path, 3)


def test_a_damaged_last_round_does_not_shorten_a_repetition(tmp_path):
    (tmp_path / "rounds.jsonl").write_text('{"step": 1, "asked": [0], "contributors": [0]}\n{"step": 2,}\n')
    (tmp_path / "summary.json").write_text('{"steps": 2}')
    with pytest.raises(UserError, match=r"round 2 of .* is missing or damaged"):
        recorded_clients(tmp_path, 3)


@pytest.mark.parametrize("section", ["model.lora={rank: 4, alpha: 1}", "model.lora={rank: 4}", "model.lora=null"])
def test_a_site_cannot_change_a_fixed_setting_by_replacing_its_section(section):
    published = "federated: {}\nmodel: {name: huggingface, config: {model_type: llama}, lora: {rank: 4, alpha: 32}}\n"
    assert terms.at_a_site(published, ["model.lora={rank: 4, alpha: 32, dropout: 0.1}"]).model.lora.dropout == 0.1
    with pytest.raises(UserError, match=r"model\.lora\.(rank|alpha) is the same at all sites"):
        terms.at_a_site(published, [section])


def parts_of(shapes=(("a", 2), ("b", 3)), frozen=(("x", 1), ("y", 1), ("z", 1)), **layout):
    shared = tuple(TensorEntry(name=name, shape=(size,)) for name, size in shapes)
    hashes = running_hashes({name: torch.tensor(value) for name, value in frozen})
    return ModelParts(layout=ModelLayout(shared=shared, **layout), frozen=hashes)


@pytest.mark.parametrize(
    ("changes", "difference"),
    [
        ({}, ""),
        ({"shapes": [("a", 2), ("b", 4)]}, "b has the shape [4] here, and [3] in the run"),
        ({"shapes": [("a", 2), ("c", 3)]}, "c is trained only here, and b is trained only in the run"),
        ({"shapes": [("b", 3), ("a", 2)]}, "b comes before a here, and after it in the run"),
        ({"statistics": (TensorEntry(name="mean", shape=(2,)),)}, "mean is averaged only here"),
        ({"dtype_name": "float64"}, "they are float64 here, and float32 in the run"),
        ({"frozen": [("x", 1), ("y", 2), ("z", 1)]}, "the first is y"),
        ({"frozen": []}, "x is frozen only in the run"),
    ],
)
def test_the_first_tensor_in_which_two_models_differ_is_named(changes, difference):
    assert parts_of(**changes).difference_from(ModelParts.decode(parts_of().encode())) == difference


def reply_of(**parts):
    """``parts`` has the value of each vector's entries, and its weight."""
    reply = {name: Part(torch.full((1, 2), value), torch.tensor([weight]).double()) for name, (value, weight) in parts.items()}
    return SiteReply(reply, work(Quadratics(1, 2), [0]).ledger)


def server_of(statistics=(), **section):
    layout = ModelLayout(shared=(TensorEntry(name="x", shape=(2,)),), statistics=statistics)
    config = RunConfig.model_validate_json(json.dumps({"federated": section or {"clients": 2, "cohort": 2, "min_sites": 1}}))
    return Server(config, layout, {name: torch.ones(2) for name in layout.entries})


@pytest.mark.parametrize(
    ("anchors", "broken", "is_given_out"),
    [(3, 0, True), (0, 0, True), (1, 0, False), (2, 0, False), (3, 1, False), (0, 2, False)],
)
def test_neither_of_fedamds_means_has_fewer_than_three_sites(anchors, broken, is_given_out):
    server = server_of(clients=4, cohort=4, algorithm={"name": "fedamd"})
    deltas = [float("nan")] * broken + [0.01] * (4 - broken)
    server.take({n: reply_of(delta=(each, 1), change=(0.01, n < anchors)) for n, each in enumerate(deltas)}, range(4))
    assert server.held["x"].tolist() == pytest.approx([1 + 0.01 * is_given_out] * 2)
    assert server.held["mean_cache"].tolist() == pytest.approx([0.01 * anchors / 4 * is_given_out] * 2)


def test_a_site_that_hides_its_size_counts_as_one_of_the_mean_size_also_beside_a_later_site():
    server = server_of()
    server.samples = {0: 0, 1: 0, 2: 5000}
    server.take({0: reply_of(delta=(0.01, 1)), 1: reply_of(delta=(0.01, 1)), 2: reply_of(delta=(-0.01, 5000))}, [0, 1, 2])
    torch.testing.assert_close(server.x, torch.full((2,), 1 + 0.01 / 3))


@pytest.mark.parametrize("piece", [0.5, 2.0**15, float("nan")])
def test_pieces_that_are_no_integers_are_refused(piece):
    server = server_of((TensorEntry(name="count", shape=(), integer="int32"),))
    replies = {client: reply_of(delta=(0.01, 9), statistics=(value, 100)) for client, value in enumerate((piece, 3.0))}
    assert server.take(replies, [0, 1]).keys() == {0}
    assert server.model["statistics"].tolist() == [3, 3]


@pytest.mark.parametrize("variance", [-5.0, 1e37, float("nan")])
def test_running_statistics_that_no_data_could_have_are_refused(variance):
    server = server_of((TensorEntry(name="norm.running_var", shape=(2,)),))
    replies = {client: reply_of(delta=(0.01, 9), statistics=(value, 100)) for client, value in enumerate((variance, 3.0))}
    assert server.take(replies, [0, 1]).keys() == {0}
    assert server.model["statistics"].tolist() == [3, 3]
