"""Parsing of codec specs such as ``topk:0.01``. The launcher uses this module, so it must not import torch."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from weft.errors import ConfigError, UnknownName

NONE = "none"
AUTO = "auto"  # replaced by the best codec for the measured link before other code reads it


@dataclass(frozen=True)
class Argument:
    name: str
    wanted: str
    read: Callable[[str], Any]
    fits: Callable[[Any], bool]
    default: Any = None  # None means that the argument is required


@dataclass(frozen=True)
class CodecInfo:
    doc: str
    arguments: tuple[Argument, ...] = ()
    wants_momentum: bool = False  # works better on momentum than on gradients (see MomentumCorrection)
    needs_momentum: bool = False  # rejected if the optimizer has no momentum to take over
    biased: bool = True  # needs error feedback; mirrors Codec.biased
    is_quantizer: bool = False  # sends every element, so a sum can be compressed again (see ChunkedSum)

    def usage(self, name: str) -> str:
        return name + "".join(
            f":{a.name.upper()}" if a.default is None else f"[:{a.name.upper()}]" for a in self.arguments
        )


def parse_strict_int(text: str) -> int:
    """Parse an integer strictly. Unlike ``int``, reject whitespace, underscores and non-ASCII digits."""
    if not re.fullmatch(r"-?[0-9]+", text):
        raise ValueError(text)
    return int(text)


def number(text: str) -> float:
    if not re.fullmatch(r"-?([0-9]+\.?[0-9]*|\.[0-9]+)(e[+-]?[0-9]+)?", text, re.IGNORECASE):
        raise ValueError(text)
    return float(text)


RATIO = Argument("ratio", "a number above 0 and at most 1", number, lambda r: 0 < r <= 1)
CODECS: dict[str, CodecInfo] = {
    "bf16": CodecInfo("send bfloat16, which halves the bytes", biased=False),
    "fp16": CodecInfo(
        "send float16, which halves the bytes; overflows above 65504 and underflows below 6e-8",
        biased=False,
    ),
    "int8": CodecInfo("8 bits per element, scaled in blocks of 1024", is_quantizer=True),
    "qsgd": CodecInfo(
        "unbiased stochastic rounding to LEVELS (default 127); 4 bits per element for 7 levels or fewer",
        (Argument("levels", "an integer from 1 to 127", parse_strict_int, lambda n: 1 <= n <= 127, 127),),
        biased=False,
        is_quantizer=True,
    ),
    "sign": CodecInfo("1 bit per element, scaled by the mean magnitudes of its row and column", is_quantizer=True),
    "topk": CodecInfo(
        "the largest RATIO of the elements, as fp16 (default), full, int4 or int2 VALUES with their indices",
        (
            RATIO,
            Argument(
                "values", "fp16, full, int4 or int2", str, lambda v: v in ("fp16", "full", "int4", "int2"), "fp16"
            ),
        ),
        wants_momentum=True,
    ),
    "dgc": CodecInfo(
        "topk that requires momentum correction (Deep Gradient Compression)",
        (RATIO,),
        wants_momentum=True,
        needs_momentum=True,
    ),
    "randomk": CodecInfo("a random RATIO of the elements, the same on all workers", (RATIO,), wants_momentum=True),
    "blocks": CodecInfo("a random RATIO of the blocks of 256 elements", (RATIO,), wants_momentum=True),
    "powersgd": CodecInfo(
        "low-rank approximation of each matrix; reaches RANK after the first WARMUP (default 0.8) of the run",
        (
            Argument("rank", "an integer of 1 or more", parse_strict_int, lambda n: n >= 1),
            Argument("warmup", "a number from 0 to 1", number, lambda share: 0 <= share <= 1, 0.8),
        ),
    ),
}
#: The codecs that one worker or client can apply alone, without other ranks or the server's momentum.
STANDALONE_CODECS = tuple(name for name in CODECS if name not in ("dgc", "powersgd"))


@dataclass(frozen=True)
class CodecSpec:
    """A parsed codec spec: a key of CODECS and the codec's arguments by name."""

    name: str
    arguments: dict[str, Any]

    @property
    def choice(self) -> CodecInfo:
        return CODECS[self.name]

    def dropped(self, of: str) -> str:
        """Return the note shown when a resumed run discards this codec's error-feedback residual.

        The note is empty if the codec does not use error feedback.

        Args:
            of: What the codec compresses, such as "gradients" or "client updates".
        """
        return f"the {self.name} error-feedback residual of {of} is dropped" if self.choice.biased else ""

    @property
    def takes_momentum(self) -> bool:
        """Whether momentum should be applied before compression. This is False if the codec sends every element."""
        return self.choice.wants_momentum and self.arguments.get("ratio", 0) != 1

    def warmup(self, steps: int) -> int:
        """Return the number of warm-up exchanges in a run of ``steps`` exchanges."""
        return int(steps * self.arguments.get("warmup", WARMUP))

    @property
    def asks_for_warmup(self) -> bool:
        """Whether the spec asks for a warm-up whose length is neither zero nor the codec's default."""
        defaults = {a.name: a.default for a in self.choice.arguments}
        return self.arguments.get("warmup", 0) not in (0, defaults.get("warmup"))

    def __str__(self) -> str:
        return ":".join([self.name, *(v if isinstance(v, str) else f"{v:g}" for v in self.arguments.values())])


#: Smaller tensors, such as norms and biases, are sent uncompressed. They are a thousandth of the bytes but matter a lot
#: for training.
MIN_NUMEL = 1024


def is_compressed(shape: Sequence[int]) -> bool:
    return len(shape) >= 2 and math.prod(shape) >= MIN_NUMEL


MIN_PROMPT_RATIO = 0.25


def delays_updates(compress: str) -> bool:
    """Return True if the codec holds back most of an update for many exchanges."""
    arguments = {} if compress == NONE else parse(compress).arguments
    return "rank" in arguments or arguments.get("ratio", 1) < MIN_PROMPT_RATIO


#: The fraction of a run's exchanges used for warm-up (Codec.warm_up), unless the codec has an argument for it.
WARMUP = 0.2


def warmup_value(whole: float, final: float, done: float) -> float:
    """Return the value of a compression setting, such as the top-k ratio, at a point in the warm-up.

    The value falls in inverse proportion to the progress. It starts without compression because delayed updates hurt
    most in the first steps, when gradients change direction quickly.

    Args:
        whole: Initial value, at which nothing is compressed.
        final: Value after the warm-up.
        done: Progress of the warm-up, from 0 to 1.
    """
    if done <= 0:
        return whole
    if done < 1:
        return max(final, min(whole, final / done))
    return final


def usages(of_gradients: bool = True) -> list[str]:
    """Return a usage string for each codec, such as "randomk:RATIO".

    If ``of_gradients`` is False, codecs that require the optimizer's momentum are omitted.
    """
    return [choice.usage(name) for name, choice in CODECS.items() if of_gradients or not choice.needs_momentum]


def parse(text: str) -> CodecSpec:
    """Parse a codec spec. Raise UnknownName for an unknown codec, and ConfigError for invalid arguments."""
    name, *given = text.split(":")
    if name in (NONE, AUTO) and given:
        raise ConfigError(f"compress={text!r} has too many arguments. Use {name}.")
    if name not in CODECS:
        raise UnknownName.of("codec", name, (NONE, AUTO, *CODECS), shown=(NONE, AUTO, *usages()))
    choice = CODECS[name]
    if len(given) > len(choice.arguments):
        raise ConfigError(f"compress={text!r} has too many arguments. Use {choice.usage(name)}.")
    arguments = {}
    for k, argument in enumerate(choice.arguments):
        if k >= len(given):
            if argument.default is None:
                raise ConfigError(f"compress={text!r} is missing its {argument.name}. Use {choice.usage(name)}.")
            arguments[argument.name] = argument.default
            continue
        try:
            value = argument.read(given[k])
        except ValueError:
            value = math.nan
        if not argument.fits(value):
            raise ConfigError(
                f"In compress={text!r}, the argument {argument.name}={given[k]!r} is invalid. Use {argument.wanted}."
            )
        arguments[argument.name] = value
    return CodecSpec(name, arguments)
