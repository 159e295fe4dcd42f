"""Small tokenizers with chat templates, rows in every form, and the sequences of a corpus as lists."""

import json
from itertools import groupby

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers

from disttrain.tasks.data.base import UNSCORED, PairTask

FACTS = [
    ("What colour is a ripe lemon?", "Yellow.", "Lemons are a kind of fish."),
    ("How many legs has a spider?", "Eight, naturally.", "Spiders have wheels."),
    ("Name a river in Egypt.", "The Nile, très long.", "The teapot."),
]
CHATML = """\
{{- bos_token or '' }}
{%- if tools %}{{- '<|im_start|>tools\\n' + tools | tojson + '<|im_end|>\\n' }}{%- endif %}
{%- if greeting is defined %}{{- greeting }}{%- endif %}
{%- for message in messages %}
    {{- '<|im_start|>' + message.role + '\\n' }}
    {%- set said = (message.content or '') + (message.tool_calls | tojson if message.tool_calls else '') + '<|im_end|>\\n' %}
    {%- if message.role == 'assistant' %}BEGIN{{- said }}END{%- else %}{{- said }}{%- endif %}
{%- endfor %}
{%- if add_generation_prompt %}{{- '<|im_start|>assistant\\n' }}{%- endif %}"""
UNMARKED = CHATML.replace("BEGIN", "").replace("END", "")
MARKED = CHATML.replace("BEGIN", "{%- generation %}").replace("END", "{%- endgeneration %}")


def save_tokenizer(folder, bos=False, template=UNMARKED, eos="<|im_end|>", more_special=()):
    """Saves a byte-level BPE in which a space and the word after it are one token; returns it as transformers loads it."""
    import transformers

    raw = Tokenizer(models.BPE())
    raw.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    raw.decoder = decoders.ByteLevel()
    special = ["<|endoftext|>", "<s>", "<|im_start|>", "<|im_end|>", *more_special]
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(show_progress=False, vocab_size=400, special_tokens=special, initial_alphabet=alphabet)
    raw.train_from_iterator([" ".join(fact) for fact in FACTS], trainer)
    if bos:
        raw.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    named = {"eos_token": eos, "pad_token": "<|endoftext|>"} | ({"bos_token": "<s>"} if bos else {})
    transformers.PreTrainedTokenizerFast(tokenizer_object=raw, chat_template=template, **named).save_pretrained(folder)
    return transformers.AutoTokenizer.from_pretrained(folder)


def user(text):
    return {"role": "user", "content": text}


def assistant(text):
    return {"role": "assistant", "content": text}


def call(name, arguments, **more):
    return {"type": "function", "function": {"name": name, "arguments": arguments}} | more


def calling(*calls, **more):
    return {"role": "assistant", "tool_calls": list(calls)} | more


def result(text, **more):
    return {"role": "tool", "content": text} | more


def schema(name, **types):
    properties = {key: {"type": kind, "description": "Any"} for key, kind in types.items()}
    return {"name": name, "description": "Tells it", "parameters": {"type": "object", "properties": properties}}


def tool(name, **types):
    return {"type": "function", "function": schema(name, **types)}


def rows(form):
    """The rows that ``form`` makes of each question, its right answer and its wrong one."""
    return [form(*fact) for fact in FACTS]


def write_lines(path, lines):
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return str(path)


def decoded(corpus, tokenizer):
    """The text of each sequence, and its scored text, in which ¦ stands for a gap."""
    found = []
    for tokens, targets in (sequence for sample in sequences(corpus) for sequence in sample):
        runs = (list(run) for is_scored, run in groupby(targets, lambda target: target != UNSCORED) if is_scored)
        found.append((tokenizer.decode(tokens), "¦".join(map(tokenizer.decode, runs))))
    return found


def sequences(corpus):
    """The tokens and targets of all samples, without padding, in an order of their own. A pair has two sequences."""
    found = []
    for side in (corpus.train, corpus.validation):
        inputs, targets = side.batch(torch.arange(len(side)))
        sizes = torch.from_numpy(side.places[1] - side.places[0])
        if not isinstance(corpus.task, PairTask):
            inputs, targets, sizes = inputs[:, None], targets[:, None], sizes[:, None]
        for sample in zip(inputs.tolist(), targets[..., : inputs.shape[-1]].tolist(), sizes.tolist(), strict=True):
            assert all(set(wanted[size - 1 :]) <= {UNSCORED} for _, wanted, size in zip(*sample, strict=True)), "padding"
            found.append([([*given, wanted[-1]][:size], wanted[: size - 1]) for given, wanted, size in zip(*sample, strict=True)])
    return sorted(found)
