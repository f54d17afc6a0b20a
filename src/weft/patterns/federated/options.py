"""Nested options of the ``federated`` pattern: the server optimizer and personalization."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal

from weft.errors import ConfigError, Incompatible
from weft.utils.fields import option_field


@dataclass(frozen=True)
class Server:
    """The server optimizer of federated learning, which uses the mean client update as a negative gradient.

    On the command line, use a preset with optional overrides: ``-o server=adam -o server.lr=0.03``. In Python, the
    presets are in ``Server.presets``. The constructor does not fill in a preset's values.

    Args:
        rule: "sgd", or one of the adaptive optimizers "adam", "yogi" and "adagrad".
        lr: The server learning rate. SGD with ``lr=1`` is plain averaging.
        momentum: The momentum, or beta1 for the adaptive optimizers.
        beta2: The decay rate of the second moment, for Adam and Yogi.
        tau: The constant added to the square root of the second moment. Larger values are less adaptive.

    Raises:
        ConfigError: If a value is out of range or does not apply to ``rule``.

    Example:
        >>> pattern = weft.Federated(server=weft.Server("adam", lr=0.03, momentum=0.9))
    """

    presets: ClassVar[Mapping[str, Server]]

    rule: Literal["sgd", "adam", "yogi", "adagrad"] = option_field("sgd", "Server optimizer.")
    lr: float = option_field(1.0, "Server learning rate. sgd with 1 is plain averaging.")
    momentum: float = option_field(0.0, "Server momentum (beta1 for the adaptive optimizers).")
    beta2: float = option_field(0.99, "Decay rate of the second moment, for adam and yogi.")
    tau: float = option_field(1e-3, "Added to the square root of the second moment. Larger values are less adaptive.")

    def __post_init__(self) -> None:
        for name, value in (("lr", self.lr), ("tau", self.tau)):
            if not (value > 0 and math.isfinite(value)):
                raise ConfigError(f"server.{name}={value} is invalid. Use a positive number.")
        for name, value in (("momentum", self.momentum), ("beta2", self.beta2)):
            if not 0 <= value < 1:
                raise ConfigError(f"server.{name}={value} is invalid. Use a number of at least 0 and below 1.")
        unused = {"sgd": ("beta2", "tau"), "adagrad": ("beta2",)}.get(self.rule, ())
        for name in unused:
            if getattr(self, name) != getattr(type(self), name):
                raise Incompatible(
                    f"server.{name}={getattr(self, name)} does not apply to the server optimizer {self.rule!r}. "
                    "Remove the option, or use server=adam."
                )

    @property
    def is_stateful(self) -> bool:
        """Whether the optimizer keeps state between rounds."""
        return self.rule != "sgd" or self.momentum > 0

    def __str__(self) -> str:
        names = [name for name, preset in self.presets.items() if preset == self]
        return names[0] if names else f"{self.rule} lr={self.lr:g} momentum={self.momentum:g}"


Server.presets = {
    "average": Server(),
    "momentum": Server(momentum=0.9),
    "adam": Server("adam", lr=0.01, momentum=0.9),
    "yogi": Server("yogi", lr=0.01, momentum=0.9),
    "adagrad": Server("adagrad", lr=0.01),
}


@dataclass(frozen=True)
class Personal:
    """The personalization method of federated learning.

    On the command line, use a preset with optional overrides: ``-o personal=ditto -o personal.pull=1``.

    Args:
        rule: "tune" fine-tunes the global model on each client before evaluation. "norms" (FedBN) and "head" (FedPer)
            keep the normalization layers or the last layer on the client. "ditto" trains a separate model per client.
            "none" disables personalization.
        epochs: The number of fine-tuning epochs, for "tune".
        pull: The strength of the proximal term toward the global model, for "ditto".

    Raises:
        ConfigError: If a value is out of range or does not apply to ``rule``.

    Example:
        >>> pattern = weft.Federated(personal=weft.Personal("ditto", pull=1.0))
    """

    presets: ClassVar[Mapping[str, Personal]]
    papers: ClassVar[Mapping[str, str]] = {"norms": "FedBN", "head": "FedPer", "ditto": "Ditto", "tune": "fine-tuned"}

    rule: Literal["none", "tune", "norms", "head", "ditto"] = option_field(
        "none",
        "tune fine-tunes the global model before evaluation, norms and head keep those layers on the client, "
        "and ditto trains a separate model per client.",
    )
    epochs: int = option_field(1, "Fine-tuning epochs on the client's examples, for tune.")
    pull: float = option_field(0.1, "Strength of the proximal term toward the global model (lambda), for ditto.")

    def __post_init__(self) -> None:
        if self.epochs < 1:
            raise ConfigError(f"personal.epochs={self.epochs} is invalid. Use an integer of 1 or more.")
        if not (self.pull >= 0 and math.isfinite(self.pull)):
            raise ConfigError(
                f"personal.pull={self.pull} is invalid. Use a positive number, or 0 for independent models."
            )
        for name, rule in (("epochs", "tune"), ("pull", "ditto")):
            if self.rule != rule and getattr(self, name) != getattr(type(self), name):
                raise Incompatible(
                    f"personal.{name} only applies to personal={rule}, not to personal={self.rule}. Remove it."
                )

    @property
    def parts(self) -> bool:
        """Whether some layers stay on the clients, so that the server has no complete model."""
        return self.rule in ("norms", "head")

    @property
    def has_personal_params(self) -> bool:
        """Whether clients keep personal parameters between rounds."""
        return self.parts or self.rule == "ditto"

    def __str__(self) -> str:
        name = self.papers.get(self.rule, "none")
        if self.rule == "tune" and self.epochs > 1:
            return f"{name} ({self.epochs} epochs)"
        if self.rule == "ditto":
            return f"{name} ({self.pull:g})"
        return name


Personal.presets = {rule: Personal(rule) for rule in ("none", "tune", "norms", "head", "ditto")}
