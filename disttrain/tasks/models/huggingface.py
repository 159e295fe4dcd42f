"""Any causal language model of Hugging Face's ``transformers``: by its name on Hugging Face, from a folder, or with new weights.

No code of a checkpoint is run, and weights must be safetensors. A pretrained model stays in evaluation mode, as ``transformers``
loads it, so it trains without its own dropout.
"""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal, Self

import torch
from torch import Tensor, nn

from disttrain.core.errors import UserError, did_you_mean, needs_extra
from disttrain.core.formatting import readable_bytes
from disttrain.core.frozen_base import base_of, mark_base, name_without_peft
from disttrain.recording.weights import adopt_tensors, read_base_hash, read_weights
from disttrain.tasks import huggingface_files
from disttrain.tasks.data.base import Task, TokenTask
from disttrain.tasks.models import four_bits, lora as adapters, recomputation, towers
from disttrain.tasks.models.base import NO_PLM, Export, ModelConfig, at_least, models, token_task
from disttrain.tasks.models.lora import Lora
from disttrain.tasks.models.plm import NORM_EPSILON, PlmConfig
from disttrain.tasks.models.pretrained import (
    ADAPTER_SETTINGS,
    SETTINGS,
    PretrainedConfig,
    Revision,
    blamed_on,
    config_folder,
    named,
    positions_in,
    read_settings,
    stored_dtypes,
    weight_files,
    weights_folder,
)
from disttrain.tasks.models.saving import (
    save,
    save_plm,
    transformers as _transformers,
    without_progress_bars as _without_progress_bars,
)
from disttrain.tasks.models.transformers_layout import PLM, Weights, plm_sizes

LOCAL = {"local_files_only": True, "trust_remote_code": False}
CPU = torch.device("cpu")
ANY_VOCABULARY = 2**20
"""A placeholder for the vocabulary size, larger than the id of any special token."""


@models.register
class HuggingFaceConfig(PretrainedConfig):
    """A causal language model of ``transformers``, either described by ``config`` or found at ``path``.

    A folder without weights gives a model with new ones. If ``path`` has a LoRA adapter, that one is trained on. It may
    also have a PLM in the published layout.
    """

    name: Literal["huggingface"] = "huggingface"
    config: dict[str, Any] | None = None
    """The model's config as in transformers: `model_type`, such as llama or gpt2, and its settings. vocab_size is taken from the
    data unless it is given."""
    base_revision: Revision | None = None
    """If path is an adapter: the revision of its base on Hugging Face. null: the one that the adapter names, or else main."""
    lora: Lora | None = None
    """Freeze the model and train low-rank adapters, such as {rank: 16}. null: train all weights."""
    gradient_checkpointing: bool | None = None
    """Compute each block again in backward instead of keeping its activations. This needs far less memory and about a third more
    time. null: on a GPU, from 300 M parameters on."""
    train_towers: bool = False
    """Count the parts for images and sound as trained, and give them adapters, as runs of 0.2 and before do. Text gives them no
    gradient. false: they are frozen."""

    def check_settings(self) -> None:
        if (self.config is None) == (self.path is None):
            raise ValueError("give either config, a model's description, or path, a name on Hugging Face or a folder")
        if self.config is not None and not isinstance(self.config.get("model_type"), str):
            raise ValueError("config needs a model_type, such as llama or gpt2")
        super().check_settings()

    # --- the model's files ---------------------------------------------------------------------------------------------

    @property
    def sources(self) -> list[huggingface_files.Source]:
        """The location of the model; or those of an adapter and of its base."""
        own = super().sources
        if not own or not ((folder := config_folder(own[0])) / ADAPTER_SETTINGS).is_file():
            return own
        saved = adapters.adapter_settings(folder, self.lora)
        base = saved["base_model_name_or_path"]
        if not huggingface_files.is_name(base) and not (Path(base) / SETTINGS).is_file():
            raise UserError(f"model.path={self.path} is an adapter for {base}, which is not there: restore that folder, or "
                            f"correct base_model_name_or_path in {ADAPTER_SETTINGS}")  # fmt: skip
        return [*own, huggingface_files.Source(base, self.base_revision or saved.get("revision"))]

    def pinned(self, earlier: ModelConfig | None = None) -> Self:
        result = super().pinned(earlier)
        if (
            isinstance(earlier, HuggingFaceConfig)
            and earlier.path == self.path
            and not huggingface_files.is_commit(self.base_revision)
        ):
            result = result.model_copy(update={"base_revision": earlier.base_revision or self.base_revision})
        for base in result.sources[1:]:
            with blamed_on("path"):
                result = result.model_copy(update={"base_revision": huggingface_files.tokenizer_files(*base).revision})
        return result

    def check(self) -> None:
        """Fetches the files, the weights last. ``transformers`` is slow to import, so only a check of LoRA's targets does so."""
        super().check()
        sources = self.sources
        if self.base_revision is not None and len(sources) < 2:
            raise UserError("model.base_revision belongs to an adapter's base, and model.path is no adapter: remove it")
        if not find_spec("transformers") or ((self.lora is not None or len(sources) > 1) and not find_spec("peft")):
            raise needs_extra("hf", "model.name=huggingface")
        if self.has_4_bits:
            four_bits.check_installed()
        if sources:
            _check_config_file(config_folder(sources[-1]) / SETTINGS)
        if self.lora is not None and (self.lora.targets or self.lora.whole) and len(sources) < 2:
            adapters.check_names(self.lora, self._outline())
        for source in sources:
            stored_dtypes(weights_folder(source))

    @property
    def description(self) -> str:
        sources = self.sources
        if not sources or not self.is_pretrained:
            return f"{self.name}, with new weights"
        return f"{self.name}, with the weights in {' and '.join(map(named, sources))}"

    @property
    def published_vocabulary(self) -> int | None:
        settings = self.base_settings
        text = settings.get("text_config")
        size = (text if isinstance(text, dict) else settings).get("vocab_size")
        return size if isinstance(size, int) else None

    @property
    def most_tokens(self) -> int | None:
        """Asks ``transformers``, which is slow to import, only if the settings leave the number to its defaults."""
        given = positions_in(self.config or self.base_settings)
        return given or positions_in(self._transformers_config(ANY_VOCABULARY).get_text_config().to_dict())

    @property
    def is_pretrained(self) -> bool:
        return any(huggingface_files.is_name(source.name) or weight_files(Path(source.name)) for source in self.sources[-1:])

    @property
    def has_4_bits(self) -> bool:
        return self.lora is not None and self.lora.base_bits == 4

    @property
    def is_plm(self) -> bool:
        """Whether the model's files are in the layout in which PLM is published."""
        return self.base_settings.get("model_type") == PLM

    # --- the module ----------------------------------------------------------------------------------------------------

    def build(self, task: Task) -> nn.Module:
        return self.build_for(task, CPU)

    def build_for(self, task: Task, device: torch.device) -> nn.Module:
        """The ``transformers`` model itself, with a hook that makes it return only logits. Trained weights are float32.

        Without LoRA, names and state dict are those of ``transformers``, and ``save_pretrained`` works. ``generate`` does not,
        because it needs the full output: load the saved model anew for that.
        """
        module, _ = self._assemble(token_task(self.name, task), self._dtype(device))
        module.config.use_cache = False
        module.config.get_text_config().use_cache = False
        module.register_forward_hook(_logits_only)
        self._set_checkpointing(module, device)
        return module  # type: ignore[no-any-return]

    def _set_checkpointing(self, module: nn.Module, device: torch.device) -> None:
        large = device.type == "cuda" and four_bits.num_parameters(module) >= recomputation.LARGE_PARAMETERS
        if large if self.gradient_checkpointing is None else self.gradient_checkpointing:
            blocks = recomputation.blocks_of(module)
            if not blocks and self.gradient_checkpointing:
                raise UserError(f"model.gradient_checkpointing: {type(module).__name__} does not support it: set it to false")
            for block in blocks:
                recomputation.recompute(block)

    def outline(self, task: Callable[[], Task]) -> nn.Module:
        return self.outline_for(task, CPU)

    def outline_for(self, task: Callable[[], Task], device: torch.device) -> nn.Module:
        sources = self.sources
        module = self._outline(ANY_VOCABULARY if sources else token_task(self.name, task()).vocabulary_size)
        dtype = self._planned_dtype(module.config, device)
        module.to(dtype)
        with torch.device("meta"):
            if len(sources) > 1:
                adapters.with_described_adapter(module, config_folder(sources[0]), self.lora)
            elif self.lora is not None:
                adapters.with_new_adapter(module, self.lora, self.train_towers)
        self._freeze_and_quantize(module, dtype)
        self._set_checkpointing(module, device)
        return module  # type: ignore[no-any-return]

    def _planned_dtype(self, description: Any, device: torch.device) -> torch.dtype:
        """Predicts :meth:`_dtype` from ``config.json`` alone, without the weights. It takes any GPU to be Ampere or later."""
        if self.lora is None and len(self.sources) < 2:
            return torch.float32
        if self.lora is not None and self.lora.base_dtype != "auto":
            return getattr(torch, self.lora.base_dtype)
        return torch.bfloat16 if device.type == "cuda" and description.dtype == torch.bfloat16 else torch.float32

    def choices_made(self, module: nn.Module) -> dict[str, str]:
        lines = {}
        if not self.train_towers and (line := towers.description_of(module)):
            lines["towers"] = line
        if base_of(module).adapter:
            frozen = [parameter for parameter in module.parameters() if not parameter.requires_grad]
            dtype = four_bits.formats_of(module)
            stored = "checkpoints hold only their hash" if base_of(module).left_out else "checkpoints hold them too"
            lines["lora"] = adapters.description_of(module)
            lines["frozen"] = f"{readable_bytes(sum(p.nbytes for p in frozen))} of weights in {dtype}; {stored}"
        if any(map(recomputation.is_recomputed, module.modules())):
            lines["backward"] = "computes each block again, to save memory; model.gradient_checkpointing=false is faster"
        return lines

    def _dtype(self, device: torch.device) -> torch.dtype:
        """The dtype in which the model is loaded."""
        sources = self.sources
        if self.lora is None and len(sources) < 2:
            return torch.float32
        if self.lora is not None and self.lora.base_dtype != "auto":
            return torch.bfloat16 if self.lora.base_dtype == "bfloat16" else torch.float32
        lossless = bool(sources) and stored_dtypes(weights_folder(sources[-1])) == {"BF16"}
        return torch.bfloat16 if lossless and _computes_in_bfloat16(device) else torch.float32

    def _assemble(self, task: TokenTask, dtype: torch.dtype) -> tuple[Any, Any]:
        """Returns the model, and the ``PeftModel`` around it if it has adapters."""
        description = self._transformers_config(task.vocabulary_size)
        text = description.get_text_config()
        at_least("config.vocab_size", text.vocab_size, task.vocabulary_size)
        at_least("config.max_position_embeddings", getattr(text, "max_position_embeddings", None), task.sequence_length)
        load = self._load_to_quantize if self.has_4_bits else self._module
        module, adapted, sources = load(description, dtype), None, self.sources
        if len(sources) > 1:
            adapted = adapters.with_saved_adapter(module, weights_folder(sources[0]), self.lora)
        elif self.lora is not None:
            adapted = adapters.with_new_adapter(module, self.lora, self.train_towers)
        if self.is_plm:
            _check_tied(module)
        self._freeze_and_quantize(module, dtype)
        names = dict(module.named_parameters())
        added = {name for name, parameter in names.items() if parameter.requires_grad and adapted is not None}
        mark_base(module, names.keys() - added if self.is_pretrained else (), added)
        return module, adapted

    def _freeze_and_quantize(self, module: nn.Module, dtype: torch.dtype) -> None:
        if not self.train_towers:
            towers.freeze(module)
        if self.has_4_bits:
            four_bits.quantize(module, dtype)

    def _load_to_quantize(self, description: Any, dtype: torch.dtype) -> Any:
        """Loads a model, and leaves its 16-bit linear layers as they are: memory-mapped, and so never all in memory."""
        if not self.is_pretrained:
            raise UserError(f"{four_bits.SETTING} is for pretrained weights, and this model has new ones: remove it")
        stored = stored_dtypes(weights_folder(self.sources[-1]))
        if dtype != torch.float32 or stored not in ({"BF16"}, {"F16"}):
            return self._module(description, dtype)
        module = self._module(description, torch.bfloat16 if stored == {"BF16"} else torch.float16)
        four_bits.widen_all_but_linear_layers(module)
        return module

    def _transformers_config(self, vocabulary_size: int) -> Any:
        if self.config is not None:
            description = _config_from({"vocab_size": vocabulary_size} | self.config)
        else:
            transformers, folder = _transformers(), config_folder(self.sources[-1])
            _check_config_file(folder / SETTINGS)
            with blamed_on(f"path={self.path!r}"):
                if self.is_plm:
                    return _plm_for_peft().describe(self.base_settings)
                description = transformers.AutoConfig.from_pretrained(str(folder), **LOCAL)
            _check_known(description.model_type)
        description.is_decoder = True  # otherwise BERT-like models are not causal; decoders ignore it
        return description

    def _outline(self, vocabulary_size: int = ANY_VOCABULARY) -> Any:
        """The model without weights or adapters."""
        description = self._transformers_config(vocabulary_size)
        with torch.device("meta"):
            return _model_class(description).from_config(description, trust_remote_code=False)

    def _module(self, description: Any, dtype: torch.dtype) -> Any:
        """Builds the model with new weights, or loads ``path``. Refuses missing weights, which transformers would initialize."""
        auto = _model_class(description)
        if not self.is_pretrained:
            module = auto.from_config(description, trust_remote_code=False).float()
            for parameter in module.parameters():  # buffers, such as rotary frequencies, keep their precision
                parameter.data = parameter.data.to(dtype)
            return module
        folder = weights_folder(self.sources[-1])
        options = {"config": description, "dtype": dtype, "use_safetensors": True, "output_loading_info": True}
        with blamed_on(f"path={self.path!r}"), _without_progress_bars():
            module, loaded = auto.from_pretrained(str(folder), **options, **LOCAL)
        if missing := sorted(loaded["missing_keys"]):
            raise UserError(f"model.path={self.path!r}: {len(missing)} weights are missing, such as {', '.join(missing[:3])}")
        return module

    # --- export --------------------------------------------------------------------------------------------------------

    def export(self, weights: Path, adapter: bool = False) -> Export:
        if adapter and self.lora is None and len(self.sources) < 2:
            return super().export(weights, adapter)
        module, adapted = self._trained(read_weights(weights), read_base_hash(weights))
        if not adapter:
            return self._merged_export(module, adapted, as_plm=False)
        base = base_of(module)
        if base.left_out | base.adapter != dict(module.named_parameters()).keys():
            raise UserError("--adapter: the run's frozen weights are not those of model.path, so the adapter has no base to "
                            "name: export the merged model, without --adapter")  # fmt: skip
        name, revision = self.sources[-1]
        return partial(
            adapters.save_adapter,
            adapted,
            base=name if huggingface_files.is_name(name) else str(Path(name).resolve()),
            revision=revision,
        )

    def export_plm(self, weights: Path) -> Export:
        if not self.is_plm:
            raise UserError(NO_PLM)
        module, adapted = self._trained(read_weights(weights), read_base_hash(weights))
        return self._merged_export(module, adapted, as_plm=True)

    def export_as_it_is(self, as_plm: bool = False) -> Export:
        """Returns a function that writes the model at ``path`` with its adapter merged, for ``transformers`` or ``as_plm``."""
        if as_plm and not self.is_plm:
            raise UserError(NO_PLM)
        module, adapted = self._assemble(TokenTask(1, 1), self._mapped_dtype(torch.float32))
        return self._merged_export(module, adapted, as_plm)

    def _merged_export(self, module: Any, adapted: Any, as_plm: bool) -> Export:
        if not self.is_plm:
            return partial(save, module, adapted, self._plain)
        name, revision = self.sources[-1]
        base = PlmConfig(path=name, revision=revision)
        return partial(save_plm, module, adapted, self._plain, base.as_published if as_plm else base.in_transformers)

    def _mapped_dtype(self, wanted: torch.dtype) -> torch.dtype:
        """Returns a dtype that gives the same values as ``wanted``. Prefers the files' dtype, which can be memory-mapped."""
        if wanted != torch.float32 or self.has_4_bits or not self.is_pretrained:
            return wanted
        stored = stored_dtypes(weights_folder(self.sources[-1]))
        if stored == {"F16"} and len(self.sources) < 2:  # it would round what a saved adapter has trained whole
            return torch.float16
        return torch.bfloat16 if stored == {"BF16"} else wanted

    def _trained(self, weights: Weights, base_hash: str) -> tuple[Any, Any]:
        """Like :meth:`_assemble`, with a run's weights. The weights are not copied, and keep their dtypes."""
        with nullcontext() if self.is_pretrained or len(self.sources) > 1 else torch.device("meta"):
            module, adapted = self._assemble(TokenTask(self._vocabulary_of(weights), 1), self._mapped_dtype(self._dtype(CPU)))
        try:
            adopt_tensors(module, weights, base_hash)
        except UserError as error:
            raise UserError(f"the weights do not fit the model that config.yaml describes: {error}") from None
        return module, adapted

    def _vocabulary_of(self, weights: Weights) -> int:
        """The vocabulary that the data gave to a model described by ``config``. A model at ``path`` has its own."""
        if self.config is None:
            return 1
        outline = self._outline()
        embedding = next(name for name, p in outline.named_parameters() if p is outline.get_input_embeddings().weight)
        return next((len(tensor) for name, tensor in weights.items() if name_without_peft(name) == embedding), 1)

    def _plain(self, module: Any, adapted: Any) -> Any:
        """Merges the adapters. A model described by ``config`` drops the special tokens that its type has by default."""
        module.float()
        module = module if adapted is None else adapters.merged(adapted)
        for key in ("bos_token_id", "eos_token_id") if self.config is not None else ():
            setattr(module.config, key, (self.config or {}).get(key))
        return module


def _plm_for_peft() -> Any:
    from disttrain.tasks.models import plm_for_peft  # it imports transformers, which is slow and optional

    return plm_for_peft


def _model_class(description: Any) -> Any:
    return _plm_for_peft().PLMForCausalLM if description.model_type == PLM else _transformers().AutoModelForCausalLM


def _check_tied(plm: Any) -> None:
    """Refuses a PLM whose embedding and output layer would come apart, because its layout has one matrix for both."""
    embedding = plm.get_input_embeddings()
    head = plm.get_output_embeddings()
    if hasattr(embedding, "base_layer") or hasattr(head, "base_layer") or embedding.weight is not head.weight:
        raise UserError("a PLM has one matrix for embed_tokens and lm_head, and this model would have two: give neither an "
                        "adapter. To train that matrix, set model.lora.whole=[embed_tokens]")  # fmt: skip


def _computes_in_bfloat16(device: torch.device) -> bool:
    """Whether bfloat16 is fast on a device. Most CPUs, and GPUs before Ampere, emulate it several times slower than float32."""
    return device.type == "cuda" and torch.cuda.get_device_capability(device)[0] >= 8


def _check_config_file(file: Path) -> None:
    """Refuses a model if its ``config.json`` shows that it cannot be trained with ``model.name=huggingface``."""
    settings = read_settings(file)
    if settings.get("model_type") == PLM:
        with blamed_on("path"):
            plm_sizes(settings, NORM_EPSILON)
    if settings.get("quantization_config"):
        raise UserError("model.path has quantized weights, which cannot be trained here: use the model that they were made of, "
                        f"and set {four_bits.SETTING} to quantize it")  # fmt: skip


def _config_from(settings: dict[str, Any]) -> Any:
    """Builds a config of transformers. Refuses settings that the model type does not have, which transformers would accept."""
    model_type = settings["model_type"]
    _check_known(model_type)
    describe = _transformers().AutoConfig.for_model
    with blamed_on("config"):
        known = describe(model_type).to_dict()
    # transformers 4 checks no types, so its error would not name a setting that has a text in place of a number.
    texts = [name for name, value in settings.items() if isinstance(value, str) and type(known.get(name)) in (int, float)]
    with blamed_on(f"config.{texts[0]}" if texts else "config"):
        description = describe(**settings)
    stored = description.to_dict()
    for setting in settings:
        if setting in stored and setting not in known:
            raise UserError(f"model.config.{setting}: {model_type} has no such setting; {did_you_mean(setting, known)}")
    return description


def _check_known(model_type: str) -> None:
    known = _transformers().models.auto.modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    if model_type not in known:
        raise UserError(f"there is no causal language model of model_type={model_type!r}; {did_you_mean(model_type, known)}")


def _logits_only(module: nn.Module, inputs: tuple[Tensor, ...], output: Any) -> Tensor:
    """Returns the logits. Emulated compute replaces ``forward``, and returns a tensor already."""
    return output if isinstance(output, Tensor) else output.logits
