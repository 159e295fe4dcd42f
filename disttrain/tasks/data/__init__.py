"""The data to train on. A new source needs a file beside this one, and its name in the import below."""

from disttrain.tasks.data import digits, preferences, prepared, text  # registers them
from disttrain.tasks.data.base import Corpus, DataConfig, Dataset, LabelledDataset, data_sources
from disttrain.tasks.data.order import EpochOrder, Order, make_order

__all__ = ["Corpus", "DataConfig", "Dataset", "EpochOrder", "LabelledDataset", "Order", "data_sources", "make_order"]
