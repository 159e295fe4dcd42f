"""DPO and GRPO in TRL's trainers. The small pythia answers prompts from the source of Python's standard library."""

import tempfile
from functools import cache
from statistics import fmean
from typing import Any

import datasets
import torch
import torch.nn.functional as F
from tokenizers import Tokenizer, models, pre_tokenizers
from torch import Tensor
from transformers import PreTrainedModel, PreTrainedTokenizerFast, PrinterCallback, Trainer
from trl import DPOConfig, DPOTrainer, GRPOConfig, GRPOTrainer

from simulations.benchmarks.four_tasks.layers import attach
from simulations.benchmarks.four_tasks.training import WARMUP_RATIO, Training
from simulations.shared import small_pythia

PROMPT = 6
ANSWER = 4
"""The lengths of a snippet's two parts, in tokens."""
END = small_pythia.VOCABULARY - 1
"""The id of all rare tokens. No snippet has it, so it can end an answer."""
WORDS = [*map(str, range(END)), "<end>"]
MOST_SNIPPETS = 4096
BETA = 0.1


def dpo(training: Training) -> float:
    """Prefers the true continuation to one that the pretrained model has sampled. Returns DPO's loss on held-out pairs."""
    rows = [
        {"prompt": _text(chosen[:PROMPT]), "chosen": _text(chosen[PROMPT:]), "rejected": _text(rejected[PROMPT:])}
        for chosen, rejected in zip(*pairs("train"), strict=True)
    ]
    reference = pretrained()
    with tempfile.TemporaryDirectory() as folder:
        config = DPOConfig(folder, beta=BETA, **_recipe(training))
        model = _trained(training, DPOTrainer(pretrained(), reference, config, **_data(rows)))
    return -F.logsigmoid(BETA * (_margins(model) - _margins(reference))).mean().item()


def grpo(training: Training) -> float:
    """Rewards answers that use the prompt's tokens. Returns the mean reward of sampled answers to held-out prompts."""
    rows = [{"prompt": _text(each), "given": each.tolist()} for each in _snippets("train")[:, :PROMPT]]
    with tempfile.TemporaryDirectory() as folder:
        config = GRPOConfig(folder, num_generations=4, max_completion_length=ANSWER, **_recipe(training))
        model = _trained(training, GRPOTrainer(pretrained(), used_tokens, config, **_data(rows)))
    prompts = _snippets("validation")[:, :PROMPT]
    answers = _continued(model, prompts, top_k=0)[:, PROMPT:]
    return fmean(used_tokens(answers.tolist(), prompts.tolist()))


def used_tokens(completion_ids: list[list[int]], given: list[list[int]], **_: Any) -> list[float]:
    """Counts for each answer the different tokens that it shares with its prompt."""
    return [float(len(set(answer) & set(prompt))) for answer, prompt in zip(completion_ids, given, strict=True)]


def _recipe(training: Training) -> dict[str, Any]:
    return {
        "learning_rate": training.lr,
        "max_steps": training.task.steps,
        "warmup_steps": round(WARMUP_RATIO * training.task.steps),
        "per_device_train_batch_size": training.task.batch_size,
        "seed": training.seed,
        "use_cpu": True,
        "bf16": False,
        "gradient_checkpointing": False,
        "ddp_find_unused_parameters": False,
        "save_strategy": "no",
        "report_to": [],
        "disable_tqdm": True,
    }


def _trained(training: Training, trainer: Trainer) -> PreTrainedModel:
    trainer.remove_callback(PrinterCallback)
    attach(training, trainer)
    trainer.train()
    return trainer.model


def pretrained() -> PreTrainedModel:
    model = small_pythia.Model().inner
    model.config.vocab_size = small_pythia.VOCABULARY
    for config in (model.config, model.generation_config):
        config.bos_token_id = None
        config.eos_token_id = END
        config.pad_token_id = END
    return model


def _text(ids: Tensor) -> str:
    """Writes ids as numbers, because TRL takes text, and pythia's tokenizer does not know the small vocabulary."""
    return "".join(f" {WORDS[each]}" for each in ids.tolist())


def _data(rows: list[dict[str, Any]]) -> dict[str, Any]:
    datasets.disable_progress_bars()
    numbers = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, WORDS[END]))
    numbers.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=numbers, eos_token=WORDS[END], pad_token=WORDS[END])
    return {"train_dataset": datasets.Dataset.from_list(rows), "processing_class": tokenizer}


@cache
def _snippets(split: str) -> Tensor:
    """Returns distinct snippets ``[n, PROMPT + ANSWER]`` without rare tokens. The two splits come from different files."""
    dataset = getattr(small_pythia.corpus(), split)
    tokens, _ = dataset.batch(torch.arange(len(dataset)))
    snippets = tokens.flatten().unfold(0, PROMPT + ANSWER, PROMPT + ANSWER)
    snippets = snippets[(snippets != END).all(1)].unique(dim=0)
    order = torch.randperm(len(snippets), generator=torch.Generator().manual_seed(0))
    return snippets[order[:MOST_SNIPPETS]]


@cache
def pairs(split: str) -> tuple[Tensor, Tensor]:
    """Returns the chosen and the rejected snippets, which have the same prompts."""
    chosen = _snippets(split)
    rejected = _continued(pretrained(), chosen[:, :PROMPT])
    differs = (chosen != rejected).any(1)
    return chosen[differs], rejected[differs]


def _continued(model: PreTrainedModel, prompts: Tensor, **sampling: Any) -> Tensor:
    """Returns each prompt with a sampled answer. All models draw the same random numbers."""
    model.eval()
    torch.manual_seed(0)
    sampling |= {"do_sample": True, "min_new_tokens": ANSWER, "max_new_tokens": ANSWER}
    return torch.cat([model.generate(each, attention_mask=torch.ones_like(each), **sampling) for each in prompts.split(256)])


def _margins(model: PreTrainedModel) -> Tensor:
    """Returns the log-odds of each held-out chosen answer against the rejected one. As in TRL, answers include their end."""
    chosen, rejected = (_log_probabilities(model, F.pad(each, (0, 1), value=END)) for each in pairs("validation"))
    return (chosen - rejected).sum(1)


@torch.no_grad()
def _log_probabilities(model: PreTrainedModel, snippets: Tensor) -> Tensor:
    """Returns the log-probability of each token after the prompt."""
    model.eval()
    logits = torch.cat([model(each[:, :-1]).logits[:, PROMPT - 1 :] for each in snippets.split(64)])
    return logits.log_softmax(2).gather(2, snippets[:, PROMPT:, None])[..., 0]
