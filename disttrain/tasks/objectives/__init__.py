"""Objectives: the losses to minimise."""

from disttrain.tasks.objectives.base import Classification, Model, NextToken, Objective, objectives
from disttrain.tasks.objectives.preference import Preference

__all__ = ["Classification", "Model", "NextToken", "Objective", "Preference", "objectives"]
