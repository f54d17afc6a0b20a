"""The settings of peft's LoRA adapters that change what a model computes from the same tensors.

A whole ``LoraConfig`` cannot be compared, because it has local paths, fields that come and go between versions, and
several ways to describe one model. Its ranks, targets, biases and dropout already show in the tensors and layers.
"""

from __future__ import annotations

import sys
from typing import Any

from torch import nn

#: The maps and lists of peft's modules that follow from the compared settings and tensors, or that are bookkeeping.
COVERED = ("r", "lora_alpha", "use_rslora", "use_dora", "lora_bias", "lora_variant", "kwargs")
#: The fields of a ``LoraConfig`` that hold the settings of a variant. Older versions lack some of them.
VARIANTS = ("arrow_config", "kasa_config", "monteclora_config", "velora_config")
#: The key among a site's confirmations by which it states that it compares these settings.
CONFIRMATION = "adapters"


def settings_of(module: nn.Module) -> dict[str, object]:
    """Return the LoRA settings of this module alone, by their paths within it."""
    settings: dict[str, object] = {}
    attributes = vars(module)
    if _is_a(module, "peft.tuners.lora", "LoraLayer"):
        # The scaling combines lora_alpha, alpha_pattern and use_rslora. Equal ones may differ by rounding.
        settings["scaling"] = sorted((name, f"{value:.12g}") for name, value in attributes["scaling"].items())
    if _is_a(module, "peft.tuners.trainable_tokens", "TrainableTokensLayer"):
        indices = attributes["token_indices"]
        settings["token_indices"] = sorted((name, list(map(int, each))) for name, each in indices.items())
    for name, config in _lora_configs(module).items():
        tokens = getattr(config, "alora_invocation_tokens", None) or ()
        settings[f"peft_config.{name}.alora_invocation_tokens"] = list(map(int, tokens))
        for variant in VARIANTS:
            for field, value in getattr(getattr(config, variant, None), "__dict__", {}).items():
                if isinstance(value, int | float):
                    settings[f"peft_config.{name}.{variant}.{field}"] = float(value)
    return settings


def covered_in(module: nn.Module) -> list[str]:
    """Return the attributes of this module that need no comparison besides that of ``settings_of``."""
    names: list[str] = []
    if _is_a(module, "peft.tuners.lora", "LoraLayer"):
        names += COVERED
    if _is_a(module, "peft", "PeftModel"):
        names.append("special_peft_forward_args")
    configs = _lora_configs(module)
    if configs and len(configs) == len(vars(module)["peft_config"]):
        names.append("peft_config")
    return names


def _lora_configs(module: nn.Module) -> dict[str, Any]:
    configs = vars(module).get("peft_config")
    if not isinstance(configs, dict):
        return {}
    return {name: config for name, config in configs.items() if _is_a(config, "peft", "LoraConfig")}


def _is_a(value: object, package: str, name: str) -> bool:
    """Return True for an instance of the named class, without importing its package."""
    return isinstance(value, getattr(sys.modules.get(package), name, ()))
