"""Hugging Face's and Lightning's modules, for a server whose workers train with them. Importing them takes each process 5 s."""

import warnings

from disttrain.core.import_path import preload

with warnings.catch_warnings(action="ignore"):
    preload(
        "transformers.trainer",
        "transformers.models.auto.modeling_auto",
        "transformers.models.auto.tokenization_auto",
        "transformers.models.llama.modeling_llama",
        "datasets",
        "peft",
        "trl.trainer.sft_trainer",
        "trl.trainer.dpo_trainer",
        "lightning",
    )
