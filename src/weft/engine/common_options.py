"""The options that code outside a pattern depends on, apart from those of a step. This module does not import torch."""

from __future__ import annotations

from dataclasses import dataclass, fields

from weft.codecs.spec import NONE


@dataclass(frozen=True, kw_only=True)
class CommonOptions:
    """The options that mean the same in every pattern that has them, with the values for a pattern that does not.

    A pattern declares those that it supports as its own fields. Other code reads them from ``Pattern.common_options``.

    Attributes:
        compress: The codec for what workers send.
        compress_values: The codec for the parameters that a server sends.
        combine: The aggregation rule.
        privacy: The options of differential privacy, which are truthy if it is on.
        secure: The options of secure aggregation, which are truthy if it is on.
        protection: Those of the last two that are on, as they are written on the command line.
    """

    compress: str = NONE
    compress_values: str = NONE
    combine: object = None
    privacy: object = None
    secure: object = None
    protection: str = ""

    @property
    def aggregates_robustly(self) -> bool:
        return bool(getattr(self.combine, "robust", False))  # a user's pattern may give this option any type


COMMON_OPTION_NAMES = tuple(field.name for field in fields(CommonOptions))
