"""Objectives: the losses to minimise."""

from disttrain.objectives.base import Classification, Model, NextToken, Objective, objectives
from disttrain.objectives.preference import Preference

__all__ = ["Classification", "Model", "NextToken", "Objective", "Preference", "objectives"]
