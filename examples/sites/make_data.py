"""Write north.csv, south.csv and west.csv from the Wisconsin breast cancer data (Street et al. 1993)."""

import numpy as np
from sklearn.datasets import load_breast_cancer

data = load_breast_cancer()
records = np.random.default_rng(0).permutation(np.column_stack([data.data, 1 - data.target]))
header = ",".join([*data.feature_names, "malignant"])
for name, own in zip(("north", "south", "west"), np.split(records, [270, 450])):
    np.savetxt(f"{name}.csv", own, fmt="%g", delimiter=",", header=header, comments="")
    print(f"{name}.csv: {len(own)} records")
