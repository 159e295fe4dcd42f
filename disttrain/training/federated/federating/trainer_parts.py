"""Takes the model, the loss and the data of a federated site from a Trainer of transformers or TRL."""

from collections.abc import Mapping, Sequence
from functools import partial, reduce
from typing import Any, NamedTuple

import torch
from torch import nn

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.tasks.data.base import UNSCORED
from disttrain.training.federated.federating.user_data import COUNT, Loss, Samples, scored_tokens
from disttrain.training.federated.federating.user_metrics import MetricsOfBatches


class TrainerParts(NamedTuple):
    model: nn.Module
    loss: Loss
    train: Samples
    validation: Samples | None
    metrics: MetricsOfBatches | None
    overrides: list[str]
    """The Trainer's choices that are a site's own, as settings."""


def is_a_trainer(thing: object) -> bool:
    modules = [kind.__module__ for kind in type(thing).__mro__]
    if any(each.startswith(("lightning.pytorch.trainer", "pytorch_lightning.trainer")) for each in modules):
        raise UserError("Lightning's Trainer has no model yet: call federate(module, lambda module, batch: "
                        "module.training_step(batch, 0), loader, ...)")  # fmt: skip
    return "transformers.trainer" in modules


def parts_of(trainer: Any) -> TrainerParts:
    """The Trainer's own loop does not run, so that every algorithm can ask for the gradients that it needs."""
    arguments = trainer.args
    if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        raise UserError(
            'federate() shards the model itself: remove fsdp or deepspeed, and give overrides=["training.sharding=fsdp"]. '
            "Each site then has FULL_SHARD of docs/sharding.md#from-deepspeed-or-fsdp1"
        )
    if trainer.train_dataset is None or isinstance(trainer.eval_dataset, dict):
        raise UserError("federate() needs a Trainer with a train_dataset, and with one eval_dataset at most")
    if arguments.gradient_checkpointing:
        trainer.model.gradient_checkpointing_enable({"use_reentrant": False})

    has_metrics = trainer.eval_dataset is not None and _has_usable_metrics(trainer)

    def loss(model: nn.Module, batch: Any) -> dict[str, Any]:
        inputs = trainer._prepare_inputs(batch)
        count = scored_tokens(model, inputs, len(next(iter(inputs.values()))))
        if has_metrics and not torch.is_grad_enabled():
            return _predicted(trainer, model, inputs) | {COUNT: count}
        return {"loss": trainer.compute_loss(model, inputs), COUNT: count}

    def samples(loader: Any) -> Samples:
        return Samples(loader.dataset, loader.collate_fn, arguments.per_device_train_batch_size)

    if arguments.should_log:
        logger.info("the Trainer gives its model, loss and data. The study decides the steps, the batch and the optimizer, and "
                    "the Trainer's callbacks do not run")  # fmt: skip
    precision = "bf16" if arguments.bf16 else "fp16" if arguments.fp16 else "fp32"
    overrides = [f"training.precision={precision}", *["launch.device=cpu"] * arguments.use_cpu]
    validation = None if trainer.eval_dataset is None else samples(trainer.get_eval_dataloader())
    metrics = partial(_computed_metrics, trainer) if has_metrics else None
    return TrainerParts(trainer.model, loss, samples(trainer.get_train_dataloader()), validation, metrics, overrides)


def _has_usable_metrics(trainer: Any) -> bool:
    """Returns whether ``compute_metrics`` takes the predictions and labels of all held-out samples. Warns if it takes others."""
    if trainer.compute_metrics is None:
        return False
    unusual = [name for name in ("batch_eval_metrics", "include_for_metrics") if getattr(trainer.args, name, None)]
    if unusual and trainer.args.should_log:
        logger.warning(f"federate() does not call the Trainer's compute_metrics under {unusual[0]}: remove that argument")
    return not unusual


def _predicted(trainer: Any, model: nn.Module, inputs: Any) -> dict[str, Any]:
    """Returns a held-out batch's loss, and what the Trainer's own evaluation would keep of it."""
    loss, predictions, labels = trainer.prediction_step(model, inputs, prediction_loss_only=False)
    if loss is None:  # the Trainer knows no labels in the batch, and so its own evaluation has no loss
        loss = trainer.compute_loss(model, inputs)
    if predictions is not None and trainer.preprocess_logits_for_metrics is not None:
        predictions = trainer.preprocess_logits_for_metrics(predictions, labels)
    return {"loss": loss, "predictions": predictions, "label_ids": labels}


def _computed_metrics(trainer: Any, batches: Sequence[Mapping[str, Any]]) -> object:
    """Calls ``compute_metrics``. Sequences of unlike lengths are padded, as in the Trainer's own evaluation."""
    from transformers import EvalPrediction
    from transformers.trainer_pt_utils import nested_concat, nested_numpify

    joined = {}
    for name in ("predictions", "label_ids"):
        parts = [batch.get(name) for batch in batches]
        if any(each is None for each in parts):
            raise UserError(f"the Trainer gives compute_metrics no {name}: set its label_names, or remove compute_metrics")
        joined[name] = nested_numpify(reduce(partial(nested_concat, padding_index=UNSCORED), parts))
    return trainer.compute_metrics(EvalPrediction(**joined))
