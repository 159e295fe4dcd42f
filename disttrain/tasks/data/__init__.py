"""The data to train on. Begin with ``base.py``, which has the interface.

- Sources that a config can choose: ``text.py``, ``prepared.py`` (token files), ``preferences.py`` (answers) and ``digits.py``.
- Which worker gets which samples, and when: ``partitions.py`` and ``order.py``.
- Plain text goes from files to tokens through ``finding.py``, ``pieces.py``, ``encoders.py`` and ``documents.py``.
- Prompts and answers go through ``rows.py``, ``examples.py``, ``example_tokens.py``, ``answers.py`` and ``cache.py``.

A new source needs a file in this package, and its name in the import below.
"""

from disttrain.tasks.data import digits, preferences, prepared, text  # registers them
from disttrain.tasks.data.base import Corpus, DataConfig, Dataset, LabelledDataset, data_sources
from disttrain.tasks.data.order import EpochOrder, Order, make_order

__all__ = ["Corpus", "DataConfig", "Dataset", "EpochOrder", "LabelledDataset", "Order", "data_sources", "make_order"]
