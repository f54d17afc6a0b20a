"""Compilation and caching of kernels with Numba, and the scalar operations that Numba lacks."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from types import FunctionType
from typing import Any, ParamSpec, TypeVar, cast

import numba
from numba.core.codegen import get_host_cpu_features
from numba.extending import intrinsic

from weft.utils.digests import hex_digest

P = ParamSpec("P")
R = TypeVar("R")

MIN_VERSION = (0, 61)
if numba.version_info.short < MIN_VERSION:
    raise ImportError(f"Numba {numba.__version__} is too old")
if numba.config.DISABLE_JIT:
    raise ImportError("NUMBA_DISABLE_JIT is set")


def kernel(*, reorders_sums: bool = False) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that compiles a function on its first call with each combination of dtypes.

    Args:
        reorders_sums: Allow floating-point sums in any order, which is needed to vectorize them. The result then
            depends on the CPU's vector width.
    """
    options = {"nogil": True, "error_model": "numpy", "fastmath": {"reassoc"} if reorders_sums else False}

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        compiled: dict[tuple[object, ...], Callable[P, R]] = {}

        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            key = tuple([getattr(arg, "dtype", type(arg)) for arg in args])
            if key not in compiled:
                compiled[key] = _compile(function, tuple(map(numba.typeof, args)), options)
            return compiled[key](*args, **kwargs)

        return call

    return decorate


def _compile(function: Callable[..., Any], signature: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Compile ``function``, or load it from Numba's cache.

    Numba numbers a function's cache files without a lock, so workers that compile for different dtypes or CPUs at once
    could overwrite each other's code. Each variant therefore gets its own function name, and with it its own files.
    """
    sources = [Path(path).read_bytes() for path in (__file__, function.__code__.co_filename)]
    variant = repr((signature, sources, numba.__version__, get_host_cpu_features()))
    renamed = FunctionType(function.__code__, function.__globals__)
    renamed.__qualname__ += "_" + hex_digest(variant, 16)
    try:
        return numba.njit(signature, cache=True, **options)(renamed)
    except Exception:  # the cache is read-only, full or damaged; any other error is raised again below
        return numba.njit(signature, **options)(renamed)


def inline(function: Callable[P, R]) -> Callable[P, R]:
    """Make ``function`` callable from kernels. It is compiled as part of its caller, with the caller's options."""
    return cast(Callable[P, R], numba.njit(inline="always")(function))


def _fma(typing: Any, a: Any, b: Any, c: Any) -> Any:
    return c(c, c, c), lambda context, builder, signature, args: builder.fma(*args)


def _magnitude_bits(typing: Any, value: Any) -> Any:
    integer = numba.types.Integer.from_bitwidth(value.bitwidth)

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        bits = builder.bitcast(args[0], context.get_value_type(integer))
        return builder.and_(bits, bits.type(integer.maxval))

    return integer(value), generate


def _from_bits(typing: Any, bits: Any) -> Any:
    real = {32: numba.float32, 64: numba.float64}[bits.bitwidth]
    return real(bits), lambda context, builder, signature, args: builder.bitcast(args[0], context.get_value_type(real))


def _trailing_zeros(typing: Any, bits: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.cttz(args[0], context.get_constant(numba.boolean, False))

    return bits(bits), generate


#: ``a * b + c`` in the dtype of ``c``, rounded once, as torch computes ``c.add(a, alpha=b)``.
fma = intrinsic(_fma)
#: The bits of ``abs(value)`` as an integer. They are ordered like the magnitudes, with NaN highest.
magnitude_bits = intrinsic(_magnitude_bits)
#: The float that has the given bits.
from_bits = intrinsic(_from_bits)
#: The position of the lowest set bit.
trailing_zeros = intrinsic(_trailing_zeros)
