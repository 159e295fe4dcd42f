"""A Trainer of transformers that starts again: from a checkpoint, after an exception, or with other workers."""

import pytest
import torch
from safetensors.torch import load_file

from disttrain.core.errors import UserError
from disttrain.core.hashes import sha256_of
from tests.integrations.hosts import as_a_host, callback, digest, llama, outcome, own, rank, run_situations, said, tokens
from tests.integrations.trainers import trained, trainer
from tests.kit import _call, run_workers

pytestmark = pytest.mark.slow
SITUATIONS = []


def situation(function):
    SITUATIONS.append(function)
    return function


@pytest.fixture(scope="module")
def pair(server, tmp_path_factory):
    arguments = tmp_path_factory.mktemp("hosts"), SITUATIONS
    return run_workers(server, tmp_path_factory.mktemp("pair"), 2, _call, as_a_host, arguments, timeout=300)


@situation
def unequal_labels(folder):
    rows = [{"input_ids": row, "labels": row.masked_fill(torch.arange(32) < i % 29, -100)} for i, row in enumerate(tokens())]
    digests = []
    for checkpoint in (None, own(folder) / "checkpoint-5"):
        parts = {"model": llama().eval(), "train_dataset": rows}  # as from_pretrained leaves a model
        digests.append(trained(trainer(own(folder), parts=parts, max_grad_norm=0), checkpoint))
    return digests


def test_a_whole_model_and_labels_of_unequal_length_resume_bitwise(pair):
    one, other = outcome(pair, unequal_labels)
    assert one == other == [one[0]] * 2


@situation
def sigterm(folder):
    """The digests of a whole run, and of one that goes on from the checkpoint that a SIGTERM has asked for."""
    stopped = trainer(folder, save_strategy="no", enable_jit_checkpoint=True)
    (manager,) = [each.jit_manager for each in stopped.callback_handler.callbacks if hasattr(each, "jit_manager")]
    ask = callback(on_optimizer_step=lambda state, _: setattr(manager, "is_checkpoint_requested", state.global_step == 4))
    stopped.add_callback(ask)
    trained(stopped)
    return [trained(trainer(folder, save_strategy="no"), checkpoint) for checkpoint in (None, folder / "checkpoint-5")]


def test_a_checkpoint_on_sigterm_resumes_bitwise(pair):
    one, other = outcome(pair, sigterm)
    assert one == other == [one[0]] * 2


def runs_out_of_memory(module, args, kwargs):
    if len(kwargs["input_ids"]) > 4:
        raise RuntimeError("CUDA out of memory.")


@situation
def smaller_batches(folder):
    """By strategy: the digests of a run that finds its batch size, and of one that is given it."""
    found = {}
    for strategy in ("thin_link", "ddp"):
        each = trainer(folder, 4, save_strategy="no", per_device_train_batch_size=6, auto_find_batch_size=True)
        each.model.register_forward_pre_hook(runs_out_of_memory, with_kwargs=True)
        found[strategy] = [trained(one, strategy=strategy) for one in (each, trainer(folder, 4, save_strategy="no"))]
    return found


def test_auto_find_batch_size_trains_as_if_it_had_known(pair):
    one, other = outcome(pair, smaller_batches)
    assert one == other
    assert all(found == given for found, given in one.values())


@situation
def after_an_exception(folder):
    """The digests of a whole run, of one trainer that fails and then resumes, and of one that fails and simply goes on."""

    def fail_once(state, _):
        if state.global_step == 6 and failures:  # an exchange is under way
            raise failures.pop()

    digests, collective = [trained(trainer(folder))], torch.distributed.all_gather
    for checkpoint in (str(folder / "checkpoint-5"), None):
        failures = [KeyboardInterrupt()]
        each = trainer(folder, parts={"callbacks": [callback(on_step_begin=fail_once)]})
        with pytest.raises(KeyboardInterrupt):
            trained(each)
        assert torch.distributed.all_gather is collective
        torch.distributed.barrier()  # the first worker may still be writing the checkpoint, since steps do not wait for it
        each.train(resume_from_checkpoint=checkpoint)
        digests.append(digest(each.model))
    return digests


def test_a_second_train_after_an_exception(pair):
    one, other = outcome(pair, after_an_exception)
    assert one == other
    assert one[0] == one[1] != one[2]


@situation
def evaluated_first(folder):
    """By strategy: the digests of a run that follows an evaluation of the untrained model, and of one that does not."""
    found = {}
    for strategy in ("thin_link", "ddp"):
        each = trainer(folder, 3, save_strategy="no")
        each.evaluate()
        found[strategy] = [trained(one, strategy=strategy) for one in (each, trainer(folder, 3, save_strategy="no"))]
    return found


def test_an_evaluation_before_training_changes_nothing(pair):
    one, other = outcome(pair, evaluated_first)
    assert one == other
    assert all(after == without for after, without in one.values())


@situation
def odd_checkpoints(folder):
    """What becomes of a checkpoint of version 0.1, and of those that lack a file, have a damaged one, or are not the same."""
    found, file = {"whole": trained(trainer(folder, save_steps=1))}, f"exchange_{rank()}.pt"
    old = torch.load(folder / "checkpoint-4" / file)
    torch.save({key: old[key] for key in ("parameters", "optimizer", "strategy", "worker")}, folder / "checkpoint-4" / file)
    if rank() == 1:
        (folder / "checkpoint-5" / file).unlink()
        (folder / "checkpoint-6" / file).write_bytes(b"rubbish")
    steps = {"old": 4, "missing": 5, "damaged": 6, "unlike": 2 + rank(), "other strategy": 7, "result": 8}
    for name, step in steps.items():
        received, strategy = said(), "co2" if name == "other strategy" else "thin_link"
        each = trainer(folder / name, 10 if name == "result" else 8, save_strategy="no")
        try:
            found[name] = trained(each, folder / f"checkpoint-{step}", strategy), "begins anew" in received()
        except UserError as error:
            found[name] = str(error)
    return found


def test_all_workers_treat_a_checkpoint_alike(pair):
    one, other = outcome(pair, odd_checkpoints)
    assert one == other
    assert one["old"] == (one["whole"], False)
    assert one["missing"][1]
    assert not one["result"][1]
    assert "on worker 1" in one["damaged"]
    assert "exchange_1.pt cannot be read" in one["damaged"]
    assert "worker 0 begins at step 2, and worker 1 at step 3" in one["unlike"]
    assert "another model or strategy" in one["other strategy"]


def first_half(folder):
    for strategy in ("thin_link", "ddp"):
        trained(trainer(folder.parent / strategy), strategy=strategy)


def second_half(folder):
    """By strategy: whether the run began from the checkpoint's model, the final digest, and what was said."""
    found = {}
    for strategy in ("thin_link", "ddp"):
        received, weights, checkpoint = said(), [], folder.parent / strategy / "checkpoint-5"
        each = trainer(folder, save_strategy="no")
        each.add_callback(callback(on_step_begin=lambda _, more, kept=weights: kept.append(digest(more["model"]))))
        final = trained(each, checkpoint, strategy)
        assert len(weights) == 3
        found[strategy] = weights[0] == sha256_of(load_file(checkpoint / "model.safetensors")), final, received()
    return found


def test_more_or_fewer_workers_go_on_from_the_checkpoints_model(launched, tmp_path):
    outcome(launched(2, run_situations, tmp_path, [first_half]), first_half)
    three = outcome(launched(3, run_situations, tmp_path, [second_half]), second_half)
    alone = outcome([run_situations(tmp_path, [second_half])], second_half)
    for workers in (three, alone):
        for strategy in ("thin_link", "ddp"):
            assert {each[strategy][:2] for each in workers} == {(True, workers[0][strategy][1])}
        assert f"the number of workers was 2 and is {len(workers)} now" in workers[0]["thin_link"][2]
    assert "number of workers" not in three[0]["ddp"][2], "ddp has nothing to lose"
