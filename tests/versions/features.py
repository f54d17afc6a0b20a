"""All features that ``weft.internals`` declares, by the names of their constants."""

import importlib
import pkgutil

import weft.internals
from weft.internals.feature import Feature

FEATURES = {
    name: value
    for module in pkgutil.iter_modules(weft.internals.__path__, "weft.internals.")
    for name, value in vars(importlib.import_module(module.name)).items()
    if isinstance(value, Feature)
}
