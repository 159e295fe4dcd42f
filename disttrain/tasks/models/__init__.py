"""The models that a config can choose by name.

Begin with ``base.py``, which has the interface. The built-in models are in ``plm.py``, ``gpt.py`` and ``classifiers.py``.
``huggingface.py`` builds any causal language model of ``transformers``, with LoRA (``lora.py``) and QLoRA (``four_bits.py``).
``saving.py`` and ``transformers_layout.py`` export trained models for ``transformers``.
"""

from disttrain.tasks.models.base import ImportedConfig, ModelConfig, models
from disttrain.tasks.models.classifiers import CnnConfig, MlpConfig
from disttrain.tasks.models.gpt import Gpt, GptConfig
from disttrain.tasks.models.huggingface import HuggingFaceConfig
from disttrain.tasks.models.lora import Lora
from disttrain.tasks.models.plm import Plm, PlmConfig

__all__ = [
    "CnnConfig",
    "Gpt",
    "GptConfig",
    "HuggingFaceConfig",
    "ImportedConfig",
    "Lora",
    "MlpConfig",
    "ModelConfig",
    "Plm",
    "PlmConfig",
    "models",
]
