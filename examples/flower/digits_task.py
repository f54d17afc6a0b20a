"""Handwritten digits, split between two sites. A real task would read each site's own files instead."""

from dataclasses import dataclass
from typing import Literal

from torch.utils.data import TensorDataset

from weft.tasks.digits import DigitsMLP

SITES = ["north", "south"]
NORTH_TRAIN, NORTH_TEST = 600, 150  # north has the first examples, and south has the rest


@dataclass
class SiteDigits(DigitsMLP):
    site: Literal["north", "south", "all"] = "all"  # a simulation loads the data of all sites

    def data(self):
        def own(dataset, cut):
            return TensorDataset(
                *dataset[{"north": slice(cut), "south": slice(cut, None), "all": slice(None)}[self.site]]
            )

        train, test = super().data()
        return own(train, NORTH_TRAIN), own(test, NORTH_TEST)

    def client_of(self, index):
        return SITES[index >= NORTH_TRAIN]
