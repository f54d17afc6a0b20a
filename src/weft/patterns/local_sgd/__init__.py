"""Local SGD with periodic parameter averaging."""

from weft.patterns.local_sgd.pattern import LocalSGD as LocalSGD
from weft.patterns.training.optimizers.outer_optimizer import Outer as Outer
