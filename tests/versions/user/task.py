"""The training of plain.py as a task."""

import plain

import weft


class Plain(weft.Task):
    def __init__(self, rule: str = "adamw"):
        self.rule = rule

    def model(self):
        return plain.make_model()

    def data(self):
        examples = list(zip(*plain.make_data()))
        return examples, examples

    def loss(self, model, batch):
        return plain.compute_loss(model, *batch)

    def optimizer(self, params):
        return plain.make_optimizer(params, self.rule)
