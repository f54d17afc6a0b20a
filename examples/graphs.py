"""Graph classification with torch_geometric's graph isomorphism network (GIN). Requires the `examples` extra.

    weft run examples/graphs.py --workers 2
    weft run examples/graphs.py --workers 2 --data PROTEINS

The folder is an unpacked TUDataset, with files such as PROTEINS_A.txt. Without --data, the model learns which of three
random processes generated a graph.
"""

import random
from functools import cached_property
from pathlib import Path
from typing import Annotated

import networkx as nx
import torch
import torch.nn.functional as F
from torch_geometric.data import Batch, Data, InMemoryDataset
from torch_geometric.io import read_tu_data
from torch_geometric.nn import GIN, global_mean_pool
from torch_geometric.transforms import LocalDegreeProfile
from torch_geometric.utils import to_undirected

import weft


class Classifier(torch.nn.Module):
    def __init__(self, num_features, num_classes, width):
        super().__init__()
        # Unlike BatchNorm, a norm per node gives the same result for any number of workers.
        self.gin = GIN(num_features, width, num_layers=3, norm="layer_norm", norm_kwargs={"mode": "node"})
        self.head = torch.nn.Linear(width, num_classes)

    def forward(self, graphs):
        nodes = self.gin(graphs.x, graphs.edge_index)
        return self.head(global_mean_pool(nodes, graphs.batch))


class Graphs(weft.Task):
    defaults = weft.Defaults(batch=32, epochs=10)

    def __init__(
        self,
        data: Annotated[str, "a folder in the TUDataset format; default: generated graphs"] = "",
        width: int = 64,
        lr: float = 2e-3,
    ):
        self.folder = data
        self.width = width
        self.lr = lr

    @cached_property
    def graphs(self):
        graphs = read_graphs(self.folder) if self.folder else [random_graph(seed) for seed in range(1000)]
        add_degrees = LocalDegreeProfile()  # many datasets have no node features of their own
        return [add_degrees(graph) for graph in graphs]

    def model(self):
        num_classes = 1 + max(int(graph.y) for graph in self.graphs)
        return Classifier(self.graphs[0].num_features, num_classes, self.width)

    def data(self):
        graphs = random.Random(0).sample(self.graphs, len(self.graphs))
        cut = len(graphs) // 5
        return graphs[cut:], graphs[:cut]

    def collate(self, graphs):
        return Batch.from_data_list(graphs)

    def loss(self, model, batch):
        return F.cross_entropy(model(batch), batch.y)

    def evaluate(self, model, batch):
        return {"accuracy": ((model(batch).argmax(1) == batch.y).sum(), batch.num_graphs)}

    def optimizer(self, params):
        return torch.optim.Adam(params, lr=self.lr)

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)


def read_graphs(folder):
    labels = next(Path(folder).glob("*_graph_labels.txt"), None)
    if labels is None:
        raise weft.ConfigError(f"{folder!r} has no NAME_graph_labels.txt. Pass the folder of a TUDataset with classes.")
    dataset = InMemoryDataset()
    dataset.data, dataset.slices, _ = read_tu_data(folder, labels.name.removesuffix("_graph_labels.txt"))
    return dataset


def random_graph(seed):
    """Return a uniform, scale-free or small-world graph with about two edges per node."""
    nodes = random.Random(seed).randint(15, 40)
    label = seed % 3
    if label == 0:
        network = nx.gnm_random_graph(nodes, 2 * nodes, seed)
    elif label == 1:
        network = nx.barabasi_albert_graph(nodes, 2, seed)
    else:
        network = nx.watts_strogatz_graph(nodes, 4, 0.5, seed)
    edges = to_undirected(torch.tensor(list(network.edges)).T)
    return Data(edge_index=edges, y=torch.tensor([label]), num_nodes=nodes)
