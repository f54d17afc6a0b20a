"""Local SGD with periodic parameter averaging."""

from weft.engine.optimizers.outer_optimizer import Outer as Outer
from weft.patterns.local_sgd.pattern import LocalSGD as LocalSGD
