"""Memory and time that a worker needs for many pairs of answers: at its first start, which encodes them, and at its second.

    python -m simulations.benchmarks.answers_memory [--pairs 200000] [--tokenizer HuggingFaceTB/SmolLM2-135M-Instruct]

The pairs are conversations of about 700 bytes each, made of the words in Python's documentation. Each start is a new process with
one thread. It loads the data and reads every training pair once. What is measured is by how much the process grows after it has
imported torch and transformers, which a worker needs for its model anyway. That includes the pages of the cache, which all
workers of a host share. The cache is a temporary one. Linux only.
"""

import argparse
import json
import multiprocessing
import os
import random
import tempfile
import time
from pathlib import Path
from pydoc_data.topics import topics

import torch
import transformers

from disttrain.tasks import huggingface_files
from disttrain.tasks.data.preferences import PreferencesConfig
from simulations.shared.resident_memory import CLEAR, resident


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=200_000)
    parser.add_argument("--tokenizer", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="one with a chat template")
    options = parser.parse_args()
    tokenizer = str(huggingface_files.tokenizer_files(options.tokenizer).folder)
    with tempfile.TemporaryDirectory() as folder:
        os.environ |= {"XDG_CACHE_HOME": folder, "TOKENIZERS_PARALLELISM": "false"}
        path = Path(folder, "pairs.jsonl")
        write_pairs(path, options.pairs)
        print(f"{options.pairs:,} pairs, {path.stat().st_size / 1e6:.0f} MB, encoded by {options.tokenizer}")
        print(f"{'start':<8} {'loaded':>10} {'after an epoch':>16} {'processor time to load':>24}", flush=True)
        for name in ("first", "second"):
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                loaded, trained, seconds = pool.apply(start, (str(path), tokenizer))
            print(f"{name:<8} {loaded / 1e6:>7.0f} MB {trained / 1e6:>13.0f} MB {seconds:>22.1f} s", flush=True)


def write_pairs(path: Path, count: int) -> None:
    """Writes pairs whose prompt has 20 words, and whose answers have 30 each."""
    words = " ".join(topics.values()).split()
    draw = random.Random(0)

    def turn(role: str, length: int) -> list[dict[str, str]]:
        first = draw.randrange(len(words) - length)
        return [{"role": role, "content": " ".join(words[first : first + length])}]

    with path.open("w") as file:
        for _ in range(count):
            pair = {"prompt": turn("user", 20), "chosen": turn("assistant", 30), "rejected": turn("assistant", 30)}
            print(json.dumps(pair), file=file)


def start(path: str, tokenizer: str) -> tuple[int, int, float]:
    """Returns the peak growth in bytes after loading and after an epoch, and the processor's seconds for loading."""
    torch.set_num_threads(1)
    _ = transformers.AutoModelForCausalLM, transformers.LlamaForCausalLM  # transformers imports its modules on first use
    CLEAR.write_text("5")  # forgets the maximum so far
    before = resident("VmRSS")
    began = time.process_time()
    corpus = PreferencesConfig(paths=[path], tokenizer=tokenizer, sequence_length=512).build(seed=0)
    seconds = time.process_time() - began
    loaded = resident("VmHWM") - before
    for indices in torch.randperm(len(corpus.train)).split(32):
        corpus.train.batch(indices)
    return loaded, resident("VmHWM") - before, seconds


if __name__ == "__main__":
    main()
