"""Objects that do no harm in plain PyTorch, but that raise an error or mislead when they are inspected."""

import weakref
from collections import OrderedDict

import numpy as np
import torch


def fail(*args, **kwargs):
    raise RuntimeError("This object must not be inspected.")


class Settings(dict):
    """A missing attribute raises KeyError instead of AttributeError."""

    __getattr__ = dict.__getitem__


class Registry(OrderedDict):
    """Like ``ACT2FN`` of transformers, it returns other values than it stores."""

    def __getitem__(self, key):
        return super().__getitem__(key)()


class Unconnected:
    __slots__ = ("connection",)
    __getattr__ = __repr__ = __eq__ = __len__ = fail


class LazyProxy:
    __class__ = property(fail)


class UnreadableList(list):
    __iter__ = __len__ = __getitem__ = fail


class UnreadableDict(dict):
    __iter__ = __len__ = __getitem__ = items = keys = values = fail


def cycle():
    items = []
    items.append(items)
    return items


AWKWARD = {
    "settings": lambda: Settings(rate=1),
    "registry": lambda: Registry(works=list, fails=fail),
    "unconnected": Unconnected,
    "lazy_proxy": LazyProxy,
    "dead_proxy": lambda: weakref.proxy(Settings()),
    "list": lambda: UnreadableList([1]),
    "dict": lambda: UnreadableDict(key=1),
    "cycle": cycle,
    "sparse": lambda: torch.eye(3).to_sparse(),
    "uninitialized": torch.nn.UninitializedBuffer,
    "masked": lambda: np.ma.masked_array([1.0, 2.0], [0, 1]),
}


def awkward_attributes():
    return {f"awkward_{name}": make() for name, make in AWKWARD.items()}
