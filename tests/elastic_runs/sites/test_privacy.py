"""Opacus under attach: the budget, the random numbers, and all that reaches a real hub."""

import json
import math
import random
import struct
import subprocess
import sys
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path

import numpy as np
import pytest
import torch
from opacus import PrivacyEngine
from opacus.utils.batch_memory_manager import BatchMemoryManager
from opacus.utils.uniform_sampler import UniformWithReplacementSampler
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import disttrain
from disttrain.core.errors import UserError
from disttrain.elastic_runs.driver.member import ElasticMember
from disttrain.elastic_runs.privacy import guard as privacy
from disttrain.elastic_runs.privacy.budget import Budget
from disttrain.hub.private.owner import invite
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol.messages import Contribution
from disttrain.integrations.choice import chosen
from disttrain.integrations.request import Request
from disttrain.launch import coordinator as coordinating
from tests.hosts import ENVIRONMENT
from tests.hub.private.conftest import study as study
from tests.integrations.sites import loss_of, network
from tests.launch.launchers import ROOT
from tests.waiting import wait_until

pytestmark = pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook", "ignore:Optimal order")
ROWS, DELTA = 1237, 1e-5
IN_A_BUFFER, VALIDATION, HELD_OUT = 7654.25, 0.918273645, 918273


class Loop:
    """A script that seeds all it can."""

    def __init__(self, epsilon=50.0, file="budget.json", **options):
        torch.manual_seed(0)
        self.data, self.module, self.engine = torch.randn(ROWS, 16), network(), PrivacyEngine(accountant="rdp")
        self.model, self.optimizer, self.loader = self.engine.make_private(
            module=self.module,
            optimizer=torch.optim.SGD(self.module.parameters(), 0.1),
            data_loader=DataLoader(TensorDataset(self.data), batch_size=64, generator=torch.Generator().manual_seed(0)),
            noise_generator=torch.Generator().manual_seed(0),
            **{"noise_multiplier": 1.0, "max_grad_norm": 2.0} | options,
        )
        self.privacy = disttrain.Privacy(self.loader, epsilon=epsilon, delta=DELTA, file=file)

    def guarded(self, line):
        self.privacy.guard(self.model, self.optimizer, Request(chosen("thin_link", {}), line=line))
        return self

    def attach(self, **options):
        options = {"strategy": "thin_link", "steps": 64, "privacy": self.privacy} | options
        return disttrain.attach(self.model, self.optimizer, **options)

    def draw(self):
        return next(iter(self.loader))[0]

    def step(self, batch=None):
        self.optimizer.zero_grad()
        loss_of(self.model, self.draw() if batch is None else batch).backward()
        self.optimizer.step()

    @property
    def weights(self):
        return torch.nn.utils.parameters_to_vector(self.module.parameters()).detach()


def counted(file="budget.json"):
    return sum(each["steps"] for each in json.loads(Path(file).read_text())["spent"]) if Path(file).exists() else 0


@pytest.fixture
def line(study):
    return invite(study.line, "north").text()


@pytest.fixture
def coordinator(study, monkeypatch):
    """The hub keeps all that was ever sent."""
    monkeypatch.setattr(PrivateStore, "delete", lambda *_: None)
    monkeypatch.setattr(coordinating, "start_cpu", lambda *_: None)
    threads = ThreadPoolExecutor(1)
    served = threads.submit(coordinating.coordinate, study.line)
    threads.shutdown(wait=False)
    yield
    if not served.done():
        study.register_optimizer(study.owner).post("halt")
    served.result(30)


def test_a_site_that_cannot_compare_sizes_is_told_that_it_repeats_its_rows(line, coordinator, caplog):
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    disttrain.attach(model, optimizer, "local_sgd", steps=40, batch_size=8, samples=16, join=line).finish()
    assert caplog.text.count("this site goes through its 16 samples about 20 times") == 1


def stored(study):
    """Returns every object that sites write, as the owner can read it."""
    names = [name for name in study.owner.list("") if "/from/" in name or name.startswith(("start/", "notice/", "run"))]
    objects = {name: study.owner.get(name) for name in names}
    for name, data in objects.items():
        with suppress(zlib.error):
            objects[name] = zlib.decompress(data)
    return objects


def progress_of(objects, worker):
    heads = [data for name, data in objects.items() if name.startswith("round/") and name.endswith(f"/from/{worker}/head")]
    return [Contribution.from_head(each)[0].progress for each in heads]


def test_a_site_sends_nothing_but_its_noisy_updates_and_learns_with_a_site_without_opacus(study, line, coordinator):
    north, south = Loop(), network()
    north.module.register_buffer("peak", torch.full((3,), IN_A_BUFFER))
    south.register_buffer("peak", torch.zeros(3))
    torch.nn.init.zeros_(south[0].bias)  # so it needs a snapshot

    def train_the_south():
        optimizer, own = torch.optim.SGD(south.parameters(), 0.02), invite(study.line, "south").text()
        handle = disttrain.attach(south, optimizer, "thin_link", steps=64, period=8, join=own)
        while not handle.should_stop:
            handle.validated(0.56473829, 100)
            loss_of(south, torch.randn(32, 16)).backward()
            optimizer.step()
            optimizer.zero_grad()
        handle.finish()

    exchange = north.attach(join=line, period=8)
    north.step()
    with ThreadPoolExecutor(1) as threads:
        other, log = threads.submit(train_the_south), exchange.training.membership.site.world.log
        wait_until(lambda: any(each.kind == "load" for each in log.run_state.notices))
        while not exchange.should_stop:
            time.sleep(0.1 * (len(log.last.members) < 2))
            exchange.validated(VALIDATION, HELD_OUT)
            north.step()
        exchange.finish()
        other.result()
    assert torch.equal(north.weights, torch.nn.utils.parameters_to_vector(south.parameters()))
    assert loss_of(south, north.data) < 3  # it begins at 4
    assert not south.peak.any()
    assert north.privacy.spent == pytest.approx(north.engine.get_epsilon(DELTA))

    objects = stored(study)
    fields = {name for each in progress_of(objects, 0) for name in each.model_dump(exclude_defaults=True)}
    assert {"steps", "span"} <= fields <= {"steps", "span", "lag", "wish", "anchor", "fragment", "is_long", "may_be_late"}
    everything = b"".join(objects.values())
    assert b"0.56473829" in everything  # so the search would find a figure
    assert any(b"anchor" in data for name, data in objects.items() if name.startswith("snapshot/"))
    texts = [str(VALIDATION), f":{HELD_OUT}", f":{ROWS},", f":{ROWS}}}", "peak"]
    for secret in (struct.pack("2f", IN_A_BUFFER, IN_A_BUFFER), struct.pack("d", ROWS), *map(str.encode, texts)):
        assert secret not in everything
    assert not study.owner.list("aside/")


def test_a_bound_for_the_noisy_gradient_reaches_the_mean(line, coordinator):
    loop = Loop()
    loop.optimizer.attach_step_hook(lambda _: torch.nn.utils.clip_grad_norm_(loop.module.parameters(), 0.01))
    exchange = loop.attach(join=line, strategy="compressed", compressor={"name": "identity"})
    before = loop.weights
    loop.step()
    assert float((loop.weights - before).norm()) == pytest.approx(0.1 * 0.01, rel=0.01)
    exchange.finish()


def test_a_site_stops_at_its_budget_and_a_restart_gives_nothing_back(line, coordinator, caplog):
    loop = Loop(epsilon=2.2)
    exchange = loop.attach(join=line, period=8)
    with pytest.raises(UserError, match="remove is_enough"):
        exchange.validated(1.0, 10, is_enough=True)
    while not exchange.should_stop:
        loop.step()
    assert f"allows {counted()} of the run's remaining 64 steps" in caplog.text
    last = loop.weights
    with pytest.raises(UserError, match="allows no further step"):
        loop.step()
    assert torch.equal(loop.weights, last)
    assert loop.privacy.spent <= 2.2 < loop.engine.get_epsilon(DELTA)  # which has counted the refused step
    exchange.finish()
    with pytest.raises(UserError, match="allows no further step"):
        Loop(epsilon=2.2).attach(join=line, period=8)


def test_a_step_is_on_disk_before_the_weights_move_and_scripts_share_the_count(line):
    first, second, seen = Loop().guarded(line), Loop(noise_multiplier=2.0).guarded(line), []
    first.optimizer.original_optimizer.register_step_pre_hook(lambda *_: seen.append(counted()))
    for loop in (first, second, first):
        loop.step()
    assert seen == [1, 3]
    first.engine.accountant.history += second.engine.accountant.history
    assert Loop().privacy.spent == pytest.approx(first.engine.get_epsilon(DELTA))


@pytest.mark.parametrize("is_guarded", [False, True])
def test_equal_seeds_give_other_batches_and_other_noise(line, is_guarded, monkeypatch):
    monkeypatch.setattr(privacy.secrets, "randbits", lambda _: 0)  # a seed alone would be too short
    first, second = (Loop().guarded(line) if is_guarded else Loop() for _ in range(2))
    assert torch.equal(first.draw(), second.draw()) != is_guarded
    first.step(first.data[:8])
    second.step(first.data[:8])
    expected = math.sqrt(2) * 0.1 * 2.0 / first.optimizer.expected_batch_size
    assert float((first.weights - second.weights).std()) == pytest.approx(expected * is_guarded, rel=0.1)


def test_a_seed_in_the_loop_decides_neither_augmentation_nor_dropout(line, monkeypatch):
    loop, drawn, get = Loop().guarded(line), [], TensorDataset.__getitem__

    def augmented(data, index):
        drawn.extend([float(torch.rand(1, dtype=torch.float64)), random.random(), np.random.rand()])
        return get(data, index)

    monkeypatch.setattr(TensorDataset, "__getitem__", augmented)
    next(loop.module.children()).register_forward_pre_hook(lambda *_: drawn.append(float(torch.rand(1, dtype=torch.float64))))
    for _ in range(2):
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(0)
        batch = loop.draw()
        torch.manual_seed(0)
        loop.step(batch)
    assert len(set(drawn)) == len(drawn) > 100


@pytest.mark.parametrize("options", [{}, {"clipping": "per_layer", "max_grad_norm": [1.0] * 6}])
def test_odd_batches_make_one_finite_step_each_and_a_skipped_step_is_free(line, options):
    loop = Loop(**options).guarded(line)
    loop.step(torch.full((2, 16), math.nan))
    with BatchMemoryManager(data_loader=loop.loader, max_physical_batch_size=40, optimizer=loop.optimizer) as parts:
        for (part,) in parts:
            loop.step(part)
    last = loop.weights
    loop.optimizer.zero_grad()
    loop.optimizer.step()
    assert torch.equal(loop.weights, last)
    assert counted() == 1 + len(loop.loader)
    with pytest.raises(UserError, match="this step has no noise"):
        loop.optimizer.original_optimizer.step()


class DividedLoop:
    """Row i has the gradient e_i, and there is hardly any noise. So a step's gradient shows its rows."""

    def __init__(self, line, dtype=torch.float32, loader=(), **options):
        self.module = torch.nn.Linear(48, 1, bias=False).to(dtype)
        self.model, self.optimizer, self.loader = PrivacyEngine().make_private(
            module=self.module,
            optimizer=torch.optim.SGD(self.module.parameters(), 0.0),
            data_loader=DataLoader(TensorDataset(torch.eye(48)), batch_size=12, **dict(loader)),
            **{"noise_multiplier": 0.01, "max_grad_norm": 1.0, "loss_reduction": "sum"} | options,
        )
        self.privacy = disttrain.Privacy(self.loader, epsilon=1e9, delta=DELTA, file="budget.json")
        self.privacy.guard(self.model, self.optimizer, Request(chosen("thin_link", {}), line=line))
        self.parts = BatchMemoryManager(data_loader=self.loader, max_physical_batch_size=5, optimizer=self.optimizer).__enter__()
        self.steps = []
        self.optimizer.original_optimizer.register_step_pre_hook(self._note_rows)

    def _note_rows(self, *_):
        gradient = self.module.weight.grad
        self.steps.append(None if gradient is None else torch.arange(48).repeat_interleave(gradient[0].round().long()).tolist())

    def step(self, part=None):
        if part is not None:
            self.model(part[0]).sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()


@pytest.fixture
def batches(monkeypatch):
    """Every pass draws these, in 3, 2, 1 and 3 parts. They overlap, as Poisson batches do."""
    drawn = [list(range(12)), list(range(8, 16)), [3, 40], list(range(30, 43))]
    monkeypatch.setattr(UniformWithReplacementSampler, "__iter__", lambda _: iter(drawn))
    begin, iterators = DataLoader.__iter__, []
    monkeypatch.setattr(DataLoader, "__iter__", lambda loader: iterators.append(begin(loader)) or iterators[-1])
    yield drawn
    for each in iterators:  # the garbage collector would close their pipes twice
        if each._num_workers:
            each._shutdown_workers()


LOADERS = [{}, {"num_workers": 1}, {"num_workers": 1, "prefetch_factor": 4, "persistent_workers": True}]


@pytest.mark.parametrize("loader", LOADERS)
def test_a_noisy_step_has_one_whole_batch_whichever_part_is_left_out(line, batches, loader):
    loop, batch_of_part = DividedLoop(line, loader=loader), [0, 0, 0, 1, 1, 2, 3, 3, 3]
    for left_out in (0, 1, 2, 5, 8):
        loop.steps.clear()
        for number, part in enumerate(loop.parts):
            loop.step(None if number == left_out else part)
        assert loop.steps == [None if number == batch_of_part[left_out] else rows for number, rows in enumerate(batches)]
    assert counted() == 5 * 3


@pytest.mark.parametrize("loader", LOADERS)
def test_steps_without_a_part_and_passes_without_steps_shift_nothing(line, batches, loader):
    loop = DividedLoop(line, loader=loader)
    next(iter(loop.parts))
    list(loop.parts)
    for part in loop.parts:
        loop.step(part)
        loop.step()
    assert [rows for rows in loop.steps if rows is not None] == batches
    assert counted() == len(batches)


@pytest.mark.parametrize("signals_the_last", [True, False])
def test_a_loop_may_divide_its_batches_by_hand(line, signals_the_last):
    loop = Loop().guarded(line)
    for number in range(2):
        before, (*earlier, last) = loop.weights, loop.draw().chunk(3)
        for part in earlier:
            loop.optimizer.signal_skip_step(True)
            loop.step(part)
        assert (counted(), torch.equal(loop.weights, before)) == (number, True)
        if signals_the_last:
            loop.optimizer.signal_skip_step(False)
        loop.step(last)
        assert (counted(), torch.equal(loop.weights, before)) == (number + 1, False)


@pytest.mark.parametrize("loader", LOADERS[:2])
@pytest.mark.parametrize(
    ("taken", "message"),
    [
        (lambda loop: (part for number, part in enumerate(loop.parts) if number != 7), "for every part"),
        (lambda loop: list(loop.parts), "for every part"),
        (lambda loop: (next(iter(loop.parts)) for _ in range(3)), "a new pass in the middle"),
        (lambda loop: [next(iter(loop.parts)), next(iter(loop.loader))], "is not complete"),
    ],
)
def test_a_loop_that_could_mix_two_batches_is_refused_before_it_does(line, batches, loader, taken, message):
    loop = DividedLoop(line, loader=loader)
    with pytest.raises(UserError, match=message):
        list(map(loop.step, taken(loop)))
    assert loop.steps == batches[: len(loop.steps)]


def test_a_site_that_skips_steps_in_a_run_trains_whole_batches(line, coordinator, batches, monkeypatch):
    loop = DividedLoop(line)
    exchange = disttrain.attach(loop.model, loop.optimizer, "thin_link", steps=8, period=4, join=line, privacy=loop.privacy)
    monkeypatch.setattr(ElasticMember, "is_behind", property(lambda member: member.step in (3, 4)))
    monkeypatch.setattr(exchange.training.attached.balancer, "trains", lambda: exchange.step != 1)
    while not exchange.should_stop:
        for part in loop.parts:
            loop.step(part if exchange.trains() else None)
            if exchange.should_stop:
                break
    exchange.finish()
    assert loop.steps == [batches[0], None, batches[2], batches[3], batches[0], batches[1]]
    assert counted() == 5


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    ("options", "tokens", "couples_rows"),
    [
        ({}, (), False),
        ({}, (301,), False),
        ({"ignore_index": 0}, (), True),
        ({"ignore_index": -100}, (301,), True),
        ({"ignore_index": 0, "label_smoothing": 0.1}, (), True),
        ({"weight": True}, (), True),
        ({"ignore_index": 0, "weight": True, "reduction": "none"}, (301,), False),
    ],
)
def test_a_loss_whose_divisor_depends_on_the_other_rows_is_refused(line, options, tokens, couples_rows, dtype):
    def backward(model, batch):
        logits = (model(batch) * torch.tensor([1.0, -1.0])).to(dtype)
        logits = logits[..., None].expand(*logits.shape, *tokens) if tokens else logits
        labels = torch.arange(logits[:, 0].numel()).view_as(logits[:, 0]) % 2
        labels[0] = options.get("ignore_index", 0)
        weight = torch.arange(logits.shape[1], dtype=dtype) + 1 if "weight" in options else None
        (2 * cross_entropy(logits, labels, **options | {"weight": weight})).mean().backward()

    loop = Loop().guarded(line)
    backward(network(), loop.draw())  # another model of the process may have any loss
    with pytest.raises(UserError, match='reduction="none"') if couples_rows else nullcontext():
        backward(loop.model, loop.draw())
        loop.optimizer.step()
    assert counted() == (not couples_rows)


def test_weights_in_16_bits_are_refused_also_if_they_become_so_later(line):
    with pytest.raises(UserError, match="keep them in float32"):
        DividedLoop(line, torch.bfloat16)
    loop = DividedLoop(line)
    loop.model.half()
    with pytest.raises(UserError, match=r"weights in torch\.float16"):
        loop.step([torch.eye(48).half()])
    assert (loop.steps, counted()) == ([], 0)


@pytest.mark.parametrize("options", [{"max_grad_norm": 0.3}, {"clipping": "per_layer", "max_grad_norm": [0.3]}])
def test_under_autocast_clipping_and_noise_are_in_float32(line, options):
    loop, sums = DividedLoop(line, **options), []
    loop.optimizer.attach_step_hook(lambda _: sums.append(loop.module.weight.summed_grad))
    with torch.autocast("cpu", torch.bfloat16):
        loop.step([torch.linspace(1, 2, 48)[None]])
    assert sums[0].dtype == torch.float32
    assert float(sums[0].norm()) == pytest.approx(0.3, rel=1e-5)


def test_whatever_would_leak_is_refused_before_the_run_is_entered(study, line):
    for options, message in [
        ({"samples": ROWS}, "size of this site's data"),
        ({"strategy": "auto"}, "use thin_link"),
        ({"scaler": torch.amp.GradScaler("cpu")}, "GradScaler"),
        ({"join": None}, "only a private run"),
        ({"privacy": None}, "privacy=disttrain.Privacy"),
    ]:
        with pytest.raises(UserError, match=message):
            Loop().attach(**{"join": line} | options)
    loop = Loop()
    with BatchMemoryManager(data_loader=loop.loader, max_physical_batch_size=8, optimizer=loop.optimizer) as parts:
        next(iter(parts))
    with pytest.raises(UserError, match=r"call attach\(\) first"):
        loop.attach(join=line)
    loop = Loop()
    loop.module.append(torch.nn.Linear(1, 1))
    with pytest.raises(UserError, match="would be sent without noise"):
        loop.attach(join=line)
    for options, message in [
        ({"poisson_sampling": False}, "Poisson sampling"),
        ({"epsilon": math.nan}, "finite epsilon"),
        ({"noise_multiplier": 0.0}, "allows no further step"),
        ({"file": "missing/budget.json"}, "cannot be kept in"),
    ]:
        with pytest.raises(UserError, match=message):
            Loop(**options).attach(join=line)
    assert study.owner.get("run") is None


@pytest.mark.parametrize(
    "text", ["", "{}", "[]", "3", '{"spent": [{"noise_multiplier": 1, "sample_rate": 0.1, "steps": -5}]}', '{"format": 99}']
)
def test_an_unreadable_budget_is_never_taken_for_a_fresh_one(tmp_path, text):
    (file := tmp_path / "budget.json").write_text(text)
    with pytest.raises(UserError, match=r"is damaged|a later disttrain"):
        Budget(file, 1.0, DELTA)
    assert file.read_text() == text


@pytest.mark.slow
def test_the_example_is_killed_and_its_budget_has_all_steps_that_were_sent(study, line, coordinator):
    def start(name, line):
        Path(name).mkdir(exist_ok=True)
        command = [sys.executable, ROOT / "docs/examples/private_digits.py", line]
        process = study.stack.enter_context(
            subprocess.Popen(command, cwd=name, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True)
        )
        study.stack.callback(process.kill)
        return process

    first = start("north", line)
    wait_until(lambda: counted("north/privacy.json") >= 40, 120)
    first.kill()
    first.wait()
    before = counted("north/privacy.json")
    assert 0 < sum(each.steps for each in progress_of(stored(study), 0)) <= before < 200
    output = start("north", line).communicate(timeout=120)[0]
    _, accuracy, _, _, epsilon = output.splitlines()[-1].split()
    assert float(accuracy) > 0.7
    assert 2.9 < float(epsilon) <= 3
