"""Write north.csv, south.csv and west.csv from the Wisconsin breast cancer data (Street et al. 1993)."""

import numpy as np
from sklearn.datasets import load_breast_cancer

data = load_breast_cancer()
rng = np.random.default_rng(0)
records = rng.permutation(np.column_stack([np.char.mod("%g", data.data), data.target_names[data.target]]))
header = [*data.feature_names, "diagnosis"]
for name, own in zip(("north", "south", "west"), np.split(records, [270, 450])):
    table = rng.permutation(np.vstack([header, own]), axis=1)  # each hospital has its own column order
    np.savetxt(f"{name}.csv", table, fmt="%s", delimiter=",")
    print(f"{name}.csv: {len(own)} records")
