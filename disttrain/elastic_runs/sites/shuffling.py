"""Lets plain loops with the same data and the same seeds shuffle differently. `site_seeds.py` does so for Trainers."""

import gc

import torch
from torch.utils.data import DistributedSampler, RandomSampler

from disttrain.core.random import seed_of


def reseed_samplers(worker: int, num_processes: int) -> None:
    """Reseeds this process's samplers that shuffle by a seed of their own, which ``torch.manual_seed`` does not reach.

    ``attach`` is not given the loader, so this looks at all objects. It changes no order on which a program could rely: neither
    an unshuffled one, nor that of a sampler that divides the data among more than this site's ``num_processes``.
    """
    generators = set()
    for each in gc.get_objects():
        if issubclass(type(each), DistributedSampler):  # isinstance() would wake lazy proxies
            if each.num_replicas == num_processes:
                each.seed = seed_of(each.seed, worker)
        elif issubclass(type(each), RandomSampler) and isinstance(each.generator, torch.Generator):
            generators.add(each.generator)
    for generator in generators:
        generator.manual_seed(seed_of(generator.initial_seed(), worker))
