"""Converts the built-in models to and from the format of ``transformers``: a ``config.json``, and weights under other names.

Both formats compute the same function. Only PLM is also read back. In this file, ``layout`` stands for a model in that format.

**PLM**, the Peripheral Language Model, is a DeepSeek-V2 without experts. DeepSeek-V2's feed-forward layer has a gate,
W_down (relu(W_gate x) · W_up x). With W_up as the gate this is W_down max(0, W_up x)². So W_up is written twice, and further
training moves the two apart. PLM's published files have the same names, without the gate. llama.cpp reads only
those correctly, and ``transformers`` only the DeepSeek-V2.

**GPT** is GPT-2, which stores matrices transposed and always has biases: zeros where ours has none.
"""

import re
from collections.abc import Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor

from disttrain.core.errors import UserError

Weights: TypeAlias = Mapping[str, Tensor]
Layout: TypeAlias = tuple[dict[str, Any], dict[str, Tensor]]
"""The content of ``config.json``, and the weights, which may be views of each other."""

PLM = "plm"
"""The ``model_type`` of the published layout."""
PLM_CONTEXT = 4096
"""The ``max_position_embeddings`` of a PLM whose files name none. Rotary positions have no end, but llama.cpp needs a number."""
DEEPSEEK_V2 = {
    "embedding": "model.embed_tokens",
    "norm": "model.norm",
    "blocks": "model.layers",
    "attention_norm": "input_layernorm",
    "attention.query": "self_attn.q_proj",
    "attention.kv_down": "self_attn.kv_a_proj_with_mqa",
    "attention.kv_norm": "self_attn.kv_a_layernorm",
    "attention.kv_up": "self_attn.kv_b_proj",
    "attention.output": "self_attn.o_proj",
    "feedforward_norm": "post_attention_layernorm",
    "feedforward.up": "mlp.up_proj",
    "feedforward.down": "mlp.down_proj",
}
PLM_SIZES = {
    "vocabulary_size": "vocab_size",
    "width": "hidden_size",
    "layers": "num_hidden_layers",
    "heads": "num_attention_heads",
    "feedforward": "intermediate_size",
    "kv_rank": "kv_lora_rank",
    "nope_head": "qk_nope_head_dim",
    "rope_head": "qk_rope_head_dim",
    "value_head": "v_head_dim",
    "rope_base": "rope_theta",
}
"""The settings of ``model.name=plm``, and their names in a ``config.json``."""
GPT2 = {
    "embedding": "transformer.wte",
    "positions": "transformer.wpe",
    "norm": "transformer.ln_f",
    "blocks": "transformer.h",
    "attention_norm": "ln_1",
    "attention.qkv": "attn.c_attn",
    "attention.output": "attn.c_proj",
    "feedforward_norm": "ln_2",
    "feedforward.up": "mlp.c_fc",
    "feedforward.output": "mlp.c_proj",
}


def _renamed(weights: Weights, names: Mapping[str, str]) -> dict[str, Tensor]:
    """The same tensors under the names of ``transformers``; UserError if one belongs to another model."""
    found = {}
    for name, tensor in weights.items():
        match = re.fullmatch(r"(?:blocks(\.\d+\.))?(.+)(\.weight|\.bias)", name)
        if match is None or match[2] not in names:
            raise UserError(f"{name} is no weight of the model that config.yaml describes: a script's own model is not exported")
        block = names["blocks"] + match[1] if match[1] else ""
        found[block + names[match[2]] + match[3]] = tensor
    return found


def _num_layers(weights: Weights) -> int:
    return sum(name.endswith(".attention_norm.weight") for name in weights)


def published_plm(weights: Weights, rope_base: float, norm_epsilon: float, heads: int) -> Layout:
    """Converts a PLM to its published layout. Its sizes follow from the weights and the number of ``heads``."""
    renamed = _renamed(weights, DEEPSEEK_V2)
    vocabulary_size, width = weights["embedding.weight"].shape
    rank = len(weights["blocks.0.attention.kv_norm.weight"])
    rope = len(weights["blocks.0.attention.kv_down.weight"]) - rank
    settings = {
        "model_type": PLM,
        "architectures": ["PLMForCausalLM"],
        "vocab_size": vocabulary_size,
        "hidden_size": width,
        "intermediate_size": len(weights["blocks.0.feedforward.up.weight"]),
        "num_hidden_layers": _num_layers(weights),
        "num_attention_heads": heads,
        "num_key_value_heads": heads,
        "q_lora_rank": None,
        "kv_lora_rank": rank,
        "qk_nope_head_dim": len(weights["blocks.0.attention.query.weight"]) // heads - rope,
        "qk_rope_head_dim": rope,
        "v_head_dim": weights["blocks.0.attention.output.weight"].shape[1] // heads,
        "hidden_act": "relu2",
        "rms_norm_eps": norm_epsilon,
        "rope_theta": rope_base,
        "tie_word_embeddings": True,
    }
    return settings, renamed


def inherited_settings(base: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings that a PLM's export keeps from its base's ``config.json``, such as the special tokens."""
    kept = {"max_position_embeddings": PLM_CONTEXT}
    if base.get("model_type") == PLM:
        outdated = ("auto_map", "dtype", "torch_dtype", "_name_or_path")  # an export has no code, and its own dtype and place
        kept |= {key: value for key, value in base.items() if key not in outdated}
    return kept


def deepseek_v2(weights: Weights, rope_base: float, norm_epsilon: float, heads: int) -> Layout:
    """Converts a PLM to a DeepSeek-V2, whose gates are copies of the up-projections."""
    settings, renamed = published_plm(weights, rope_base, norm_epsilon, heads)
    gates = {name.replace("up_proj", "gate_proj"): up for name, up in renamed.items() if "up_proj" in name}
    settings |= {
        "model_type": "deepseek_v2",
        "architectures": ["DeepseekV2ForCausalLM"],
        "first_k_dense_replace": settings["num_hidden_layers"],  # layers without experts
        "hidden_act": "relu",
    }
    return settings, renamed | gates


def plm_sizes(settings: Mapping[str, Any], norm_epsilon: float) -> dict[str, Any]:
    """Reads the ``config.json`` of a published or an exported PLM. Raises a UserError if it describes another function."""
    other = "use model.name=huggingface for models that are no PLM"
    if settings.get("model_type") == PLM:
        other = "for such a variant, load its own code with model.name=import"
    if missing := [key for key in PLM_SIZES.values() if key not in settings]:
        raise UserError(f"its config.json has no {missing[0]}: {other}")
    fixed = {
        "hidden_act": "relu" if settings.get("model_type") == "deepseek_v2" else "relu2",
        "q_lora_rank": None,
        "rope_scaling": None,
        "rms_norm_eps": norm_epsilon,
    }
    for key, value in fixed.items():
        if settings.get(key, value) != value:
            raise UserError(f"its config.json has {key}={settings[key]}, where a PLM has {value}: {other}")
    return {own: settings[key] for own, key in PLM_SIZES.items()}


def plm_weights(published: Weights) -> dict[str, Tensor]:
    """Returns the weights of a published or an exported PLM under our names, without the copies of tied ones."""
    names, found = {theirs: own for own, theirs in DEEPSEEK_V2.items()}, {}
    for name, tensor in published.items():
        original = name.replace("gate_proj", "up_proj").replace("lm_head", DEEPSEEK_V2["embedding"])
        if original != name:
            if original not in published or not torch.equal(tensor, published[original]):
                raise UserError(f"{name} is not a copy of {original}, as it is in a PLM: use model.name=huggingface")
        elif not name.endswith(".inv_freq"):
            match = re.fullmatch(r"(?:model\.layers(\.\d+\.))?(.+)\.weight", name)
            if match is None or match[2] not in names:
                raise UserError(f"{name} is no weight of a PLM: use model.name=huggingface")
            found[("blocks" + match[1] if match[1] else "") + names[match[2]] + ".weight"] = tensor
    return found


def gpt2(weights: Weights, heads: int, dropout: float) -> Layout:
    """Converts our GPT to a GPT-2."""
    renamed = _renamed(weights, GPT2)
    for name, tensor in list(renamed.items()):
        if ".c_" in name and tensor.ndim == 2:
            renamed[name] = tensor.T
        if name.endswith(".weight") and ".wte" not in name and ".wpe" not in name:
            renamed.setdefault(name.replace(".weight", ".bias"), torch.zeros(len(tensor)))
    (vocabulary_size, width), context = weights["embedding.weight"].shape, len(weights["positions.weight"])
    settings = {
        "model_type": "gpt2",
        "architectures": ["GPT2LMHeadModel"],
        "vocab_size": vocabulary_size,
        "n_positions": context,
        "n_embd": width,
        "n_layer": _num_layers(weights),
        "n_head": heads,
        **dict.fromkeys(("embd_pdrop", "attn_pdrop", "resid_pdrop"), dropout),
    }
    return settings, renamed
