"""Planning of model-parallel runs: option checks, worker groups, and forecasts of traffic, memory and time."""
