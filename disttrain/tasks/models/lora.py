"""LoRA, by Hugging Face's ``peft``: "LoRA: Low-Rank Adaptation of Large Language Models" (arXiv 2106.09685).

A frozen matrix W computes ``W x + (alpha / rank) B A x``, and only A and B are trained. B begins at zero. By default all linear
layers but the output layer get such a pair, as "QLoRA: Efficient Finetuning of Quantized LLMs" (arXiv 2305.14314) advises.
"""

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor, nn

from disttrain.core.component import Config
from disttrain.core.errors import UserError, did_you_mean
from disttrain.recording.weights import read_weights
from disttrain.tasks.huggingface_files import import_extra
from disttrain.tasks.models import four_bits, towers
from disttrain.tasks.models.pretrained import ADAPTER_SETTINGS, blamed_on, read_settings

ADAPTER_WEIGHTS = "adapter_model.safetensors"
Names = tuple[Annotated[str, Field(min_length=1)], ...]


class Lora(Config):
    """Low-rank adapters on a frozen model."""

    rank: int = Field(16, gt=0, le=4096)
    """The rank of each adapter. Parameters that are trained, stored and exchanged grow with it."""
    alpha: Annotated[float, Field(gt=0)] | None = None
    """An adapter's result is multiplied by alpha / rank. null: twice the rank."""
    dropout: float = Field(0.0, ge=0, lt=1)
    """The share of an adapter's inputs that is set to zero in training."""
    targets: Names = ()
    """The layers that get an adapter, by the ends of their names, such as [q_proj, v_proj]. []: all linear layers but the
    output layer."""
    whole: Names = ()
    """Modules that are trained whole, by the ends of their names, such as [embed_tokens, norm]. Tied embeddings stay tied."""
    base_dtype: Literal["auto", "bfloat16", "float32"] = "auto"
    """The format of the frozen weights; what is trained is always float32. auto: bfloat16 if they are stored so and the worker
    has a GPU that computes in it, else float32. No value changes then, so workers may differ in this."""
    base_bits: Literal[4] | None = None
    """4: keep the frozen linear layers in 4 bits (QLoRA, with NF4), in under a third of bfloat16's memory. That changes their
    values, so all workers must have the same setting. It needs the extra qlora. null: keep them as they are."""


def import_peft() -> Any:
    return import_extra("peft", "LoRA")


def check_names(lora: Lora, module: Any) -> None:
    """Raises a UserError unless every name of ``targets`` and ``whole`` means a module that can be trained in that way."""
    layers = {name: part for name, part in module.named_modules() if name and next(part.parameters(), None) is not None}
    linear = [name for name, part in layers.items() if type(part).__name__.endswith(("Linear", "Conv1D", "Embedding"))]
    for setting, names, known in (("targets", lora.targets, linear), ("whole", lora.whole, list(layers))):
        ends = sorted({each.rpartition(".")[2] for each in known if not each[-1].isdigit()})
        for name in names:
            if not _ending_in(known, [name]):
                kind = "linear layer" if setting == "targets" else "module"
                choice = f"{did_you_mean(name, ends)}it has {', '.join(ends)}"
                raise UserError(f"model.lora.{setting}: this model has no {kind} called {name!r}; {choice}")
    for name in _ending_in(linear, lora.targets):
        if _inside(name, lora.whole):
            raise UserError(f"model.lora: {name} is in targets and in whole: remove it from one of them")


def _ending_in(names: Sequence[str], ends: Sequence[str]) -> list[str]:
    return [name for name in names if any(f".{name}".endswith(f".{end}") for end in ends)]


def _inside(name: str, ends: Sequence[str]) -> bool:
    return any(f".{end}." in f".{name}." for end in ends)


def with_new_adapter(module: Any, lora: Lora, in_towers: bool = False) -> Any:
    """Freezes a model of transformers and puts adapters into its language model; returns the ``PeftModel`` around it."""
    check_names(lora, module)
    names = {part: name for name, part in module.named_modules()}
    embedding, head = module.get_input_embeddings(), module.get_output_embeddings()
    tied = head is not None and head.weight is embedding.weight and bool(_ending_in([names[embedding], names[head]], lora.whole))
    alpha = lora.alpha or 2 * lora.rank
    settings = import_peft().LoraConfig(
        task_type="CAUSAL_LM",
        r=lora.rank,
        lora_alpha=int(alpha) if alpha == int(alpha) else alpha,
        lora_dropout=lora.dropout,
        target_modules=list(lora.targets) or "all-linear",
        exclude_modules=None if in_towers else towers.pattern_of(towers.towers_of(module)),
        modules_to_save=[*lora.whole, *([names[head]] if tied else [])] or None,
        ensure_weight_tying=tied,
    )
    with blamed_on("lora"):
        adapted = _adapted(module, settings)
    for name, parameter in module.named_parameters():
        if ".lora_" in name:  # peft rounds them on a base in bfloat16, and all workers must begin alike
            parameter.data = parameter.data.bfloat16().float()
    return adapted


def adapter_settings(folder: Path, lora: Lora | None) -> dict[str, Any]:
    """Returns the settings of a saved adapter. Raises a UserError if it cannot be trained on, or if ``lora`` says otherwise."""
    saved = read_settings(folder / ADAPTER_SETTINGS)
    if saved.get("peft_type") != "LORA" or not isinstance(saved.get("base_model_name_or_path"), str):
        raise UserError(f"model.path: {folder / ADAPTER_SETTINGS} describes no LoRA adapter of a named base: merge it with peft")
    if lora is not None:
        targets, whole = (set(saved.get(key) or ()) for key in ("target_modules", "modules_to_save"))
        differs = {
            "rank": lora.rank != saved.get("r"),
            "alpha": lora.alpha not in (None, saved.get("lora_alpha")),
            "targets": bool(lora.targets) and set(lora.targets) != targets,
            "whole": len(_ending_in(sorted(whole), lora.whole)) < len(lora.whole),
        }
        if wrong := [key for key, differing in differs.items() if differing]:
            raise UserError(f"model.lora.{wrong[0]} is not that of the adapter at model.path, which has rank {saved.get('r')}. "
                            "To go on with it, remove model.lora. For a new adapter, give the merged model as path")  # fmt: skip
    return saved


def with_saved_adapter(module: Any, folder: Path, lora: Lora | None) -> Any:
    """Freezes a model of transformers and loads a saved adapter into it; returns the ``PeftModel`` around it."""
    if not (folder / ADAPTER_WEIGHTS).is_file():
        raise UserError(f"model.path: {folder} has no {ADAPTER_WEIGHTS}, and pickled weights are not loaded")
    peft, weights = import_peft(), read_weights(folder / ADAPTER_WEIGHTS)
    adapted = with_described_adapter(module, folder, lora)
    with blamed_on("path"):
        result = peft.set_peft_model_state_dict(adapted, weights)
    trained = {name for name, parameter in adapted.named_parameters() if parameter.requires_grad}
    if wrong := [*result.unexpected_keys, *trained.intersection(result.missing_keys)]:
        raise UserError(f"model.path: the adapter in {folder} does not fit its base or its settings, as in {min(wrong)}")
    return adapted


def with_described_adapter(module: Any, folder: Path, lora: Lora | None) -> Any:
    """Like :func:`with_saved_adapter`, but with new weights."""
    peft = import_peft()
    with blamed_on("path"):
        settings = peft.LoraConfig.from_pretrained(str(folder))
        settings.inference_mode = False
        settings.base_model_name_or_path = None
        settings.lora_dropout = settings.lora_dropout if lora is None else lora.dropout
        return _adapted(module, settings)


def _adapted(module: Any, settings: Any) -> Any:
    if four_bits.is_installed():
        four_bits.library()  # otherwise peft would import bitsandbytes, and let it download code
    dtype = module.dtype
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft corrects it for GPT-2's transposed matrices
        adapted = import_peft().get_peft_model(module, settings)
    for name, part in module.named_modules():
        if ".lora_dropout" in name:  # a loaded model is in evaluation mode
            part.train()
    whole = [part for part in module.modules() if any(p.requires_grad and p.dtype == dtype for p in part.parameters(False))]
    for part in whole if dtype == torch.bfloat16 else ():
        _compute_in_float32(part)
    return adapted


def _compute_in_float32(part: nn.Module) -> None:
    """Lets one module of a model in bfloat16 keep its weights, and compute, in float32."""
    for parameter in part.parameters(recurse=False):
        parameter.data = parameter.data.float()
    part.register_forward_pre_hook(_inputs_to_float32)
    part.register_forward_hook(_output_to_bfloat16)


def _inputs_to_float32(part: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple(each.float() if isinstance(each, Tensor) and each.is_floating_point() else each for each in inputs)


def _output_to_bfloat16(part: nn.Module, inputs: tuple[Any, ...], output: Any) -> Any:
    return output.bfloat16() if isinstance(output, Tensor) and output.is_floating_point() else output


def switch_adapters(module: nn.Module, on: bool) -> None:
    """Lets a model compute with its adapters, or as its base alone."""
    peft = import_peft()
    for part in module.modules():
        if isinstance(part, peft.tuners.tuners_utils.BaseTunerLayer | peft.utils.other.AuxiliaryTrainingWrapper):
            part.enable_adapters(on)


def merged(adapted: Any) -> Any:
    """Returns the model of transformers, with each adapter added to its matrix. ``adapted`` is unusable afterwards."""
    module = adapted.get_base_model()
    four_bits.widen(module)
    layers = [module.get_input_embeddings(), module.get_output_embeddings()]
    for layer in layers:
        if hasattr(layer, "base_layer") and not getattr(layer, "merged", False):  # if the two are tied, the sum would change both
            layer.base_layer.weight = nn.Parameter(layer.base_layer.weight.detach().clone())
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Input and output embeddings are no longer tied")
        warnings.filterwarnings("ignore", "All adapters are already merged")
        return adapted.merge_and_unload()


def save_adapter(adapted: Any, folder: Path, base: str, revision: str | None) -> None:
    """Writes what ``peft`` and ``model.path`` load: the adapter, and the name of its base."""
    settings = adapted.peft_config["default"]
    settings.base_model_name_or_path = base
    settings.revision = revision
    if tied := getattr(settings, "modules_to_tie", None):  # peft ties them again only if it finds the output layer's name
        settings.modules_to_save = sorted({*settings.modules_to_save, *tied})
    adapted.save_pretrained(str(folder), save_embedding_layers=False)


def description_of(module: Any) -> str:
    """Returns a line about the adapters in a model, for the start of a run."""
    settings = module.peft_config["default"]
    wrapped = {kind: [name for name, part in module.named_modules() if kind in part._modules] for kind in WRAPPERS}
    targets, whole = (", ".join(dict.fromkeys(name.rpartition(".")[2] for name in wrapped[kind])) for kind in WRAPPERS)
    numbers = f"rank {settings.r}, alpha {settings.lora_alpha:g}, dropout {settings.lora_dropout:g}"
    return f"{numbers}, on {targets}" + (f"; trained whole: {whole}" if whole else "")


WRAPPERS = ("base_layer", "original_module")
"""The names under which peft keeps a layer that has an adapter, and a module that is trained whole."""
