"""Objectives: the losses to minimise.

Begin with ``base.py``, which has the interface and the cross-entropy objectives. ``preference.py`` trains on pairs of answers,
with DPO or another loss of ``preference_losses.py``. ``logits.py`` saves memory by computing only the logits that a loss needs.
"""

from disttrain.tasks.objectives.base import Classification, Model, NextToken, Objective, objectives
from disttrain.tasks.objectives.preference import Preference

__all__ = ["Classification", "Model", "NextToken", "Objective", "Preference", "objectives"]
