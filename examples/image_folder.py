"""An image classifier for a folder of JPEG files, with random crops, flips and brightness.

The folder has one subfolder per class. Without `--data`, it generates pictures of shapes. To write them as files:

    python examples/image_folder.py shapes
    weft run examples/image_folder.py --data shapes --workers 2

`Pretrained` fine-tunes a model from transformers instead of a small new one, and validates a moving average of its
weights. For photos, add `-t size=224 -t decay=0.999`, and train for longer.

    weft run examples/image_folder.py:Pretrained --workers 2
"""

import io
import random
import sys
from pathlib import Path
from typing import Annotated

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageDraw, ImageEnhance, ImageOps
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_avg_fn

import weft

SHAPES = {"disc": 60, "ring": 60, "triangle": 3}  # the number of sides


class Photos(torch.utils.data.Dataset):
    def __init__(self, samples, size, augment):
        self.samples = samples
        self.size = size
        self.augment = augment

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        source, label = self.samples[index]
        with Image.open(io.BytesIO(source) if isinstance(source, bytes) else source) as file:
            image = ImageOps.exif_transpose(file).convert("RGB")
        if self.augment:
            # Weft seeds the global generators for each example, so any number of loaders gives the same result.
            side = min(image.size) * random.uniform(0.7, 1.0)
            left = random.uniform(0, image.width - side)
            top = random.uniform(0, image.height - side)
            image = image.resize((self.size, self.size), box=(left, top, left + side, top + side))
            image = ImageEnhance.Brightness(image).enhance(random.uniform(0.7, 1.3))
            if random.random() < 0.5:
                image = ImageOps.mirror(image)
        else:
            image = ImageOps.fit(image, (self.size, self.size))
        return torch.from_numpy(np.array(image)).permute(2, 0, 1), label


class ImageFolder(weft.Task):
    defaults = weft.Defaults(batch=64, epochs=10)

    def __init__(self, data: str = "", size: int = 64):
        self.size = size
        paths = Path(data).glob("*/*") if data else []
        self.files = sorted(path for path in paths if path.suffix.lower() in (".jpg", ".jpeg"))
        self.classes = sorted({path.parent.name for path in self.files} if data else SHAPES)
        if len(self.classes) < 2:
            raise weft.ConfigError(f"{data!r} needs at least two subfolders with JPEG files, one per class.")

    def data(self):
        named = [(path, path.parent.name) for path in self.files] or draw_shapes(per_class=200)
        samples = [(source, self.classes.index(name)) for source, name in named]
        random.Random(0).shuffle(samples)
        cut = len(samples) * 9 // 10
        return Photos(samples[:cut], self.size, augment=True), Photos(samples[cut:], self.size, augment=False)

    def model(self):
        layers = []
        for inputs, outputs in [(3, 16), (16, 32), (32, 64), (64, 64)]:
            layers += [nn.Conv2d(inputs, outputs, 3, stride=2, padding=1), nn.GroupNorm(4, outputs), nn.ReLU()]
        return nn.Sequential(*layers, nn.AdaptiveMaxPool2d(1), nn.Flatten(), nn.Linear(64, len(self.classes)))

    def loss(self, model, batch):
        images, labels = batch
        return F.cross_entropy(model(images / 255), labels)  # bytes are cheaper to transfer than floats

    def evaluate(self, model, batch):
        images, labels = batch
        return {"accuracy": ((model(images / 255).argmax(1) == labels).sum(), len(labels))}

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=1e-3)


class WithAverage(nn.Module):
    """Trains `net`, and predicts with the moving average of its weights. Checkpoints and exports hold both."""

    def __init__(self, net, processor, decay):
        super().__init__()
        self.net = net
        self.average = AveragedModel(net, avg_fn=get_ema_avg_fn(decay)).requires_grad_(False)
        self.register_buffer("mean", torch.tensor(processor.image_mean).view(3, 1, 1))
        self.register_buffer("std", torch.tensor(processor.image_std).view(3, 1, 1))

    def forward(self, images):
        net = self.net if self.training else self.average
        return net((images - self.mean) / self.std).logits


class Pretrained(ImageFolder):
    defaults = weft.Defaults(batch=32, epochs=1)

    def __init__(
        self,
        data: str = "",
        size: Annotated[int, "some models accept only the size that they were trained on"] = 56,
        model: Annotated[str, "a name on the Hugging Face hub, or a folder"] = "facebook/dinov2-small",
        decay: Annotated[float, "of the weight average, per step"] = 0.8,
    ):
        super().__init__(data, size)
        self.source = model
        self.decay = decay

    def model(self):
        import transformers  # ImageFolder works without it

        net = transformers.AutoModelForImageClassification.from_pretrained(
            self.source, id2label=dict(enumerate(self.classes)), ignore_mismatched_sizes=True
        )
        return WithAverage(net, transformers.AutoImageProcessor.from_pretrained(self.source), self.decay).train()

    def optimizer(self, params):
        head = [p for name, p in params.named_parameters() if "classifier" in name]
        backbone = [p for name, p in params.named_parameters() if "classifier" not in name]
        return torch.optim.AdamW([{"params": head, "lr": 1e-3}, {"params": backbone, "lr": 1e-5}])

    def after_update(self, model):
        model.average.update_parameters(model.net)


def draw_shapes(per_class):
    """Yield noisy JPEG pictures of discs, rings and triangles, each with the name of its class."""
    rng = np.random.default_rng(0)
    for name, sides in SHAPES.items():
        for _ in range(per_class):
            image = Image.fromarray(rng.integers(0, 100, (30, 40, 3), np.uint8)).resize((320, 240))
            circle = (*rng.uniform((130, 100), (190, 140)), rng.uniform(45, 70))
            color = tuple(rng.integers(130, 256, 3))
            style = {"outline": color, "width": 15} if name == "ring" else {"fill": color}
            ImageDraw.Draw(image).regular_polygon(circle, sides, rotation=rng.uniform(0, 360), **style)
            file = io.BytesIO()
            image.save(file, "JPEG", quality=90)
            yield file.getvalue(), name


def write_sample(folder, per_class=400):
    for name in SHAPES:
        Path(folder, name).mkdir(parents=True)
    for number, (jpeg, name) in enumerate(draw_shapes(per_class)):
        Path(folder, name, f"{number % per_class}.jpg").write_bytes(jpeg)


if __name__ == "__main__":
    write_sample(sys.argv[1])
