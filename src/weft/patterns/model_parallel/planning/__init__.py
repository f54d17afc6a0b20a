"""Checks and forecasts of model-parallel runs. This package does not import torch.

``ModelSplit`` records which worker holds which part of the model. Each mesh axis has an ``AxisPlan`` that states its
own memory, traffic and notes, and ``forecast`` adds them up.
"""
