"""An image classifier for a folder of JPEG files, with random crops, flips and brightness.

The folder has one subfolder per class. To try it without your own photos, write a sample first:

    python examples/image_folder.py shapes
    weft run examples/image_folder.py --data shapes --workers 2
"""

import random
import sys
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageDraw, ImageEnhance, ImageOps
from torch import nn

import weft


class Photos(torch.utils.data.Dataset):
    def __init__(self, samples, size, augment):
        self.samples = samples
        self.size = size
        self.augment = augment

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        path, label = self.samples[index]
        with Image.open(path) as file:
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

    def __init__(self, data: str, size: int = 64):
        self.size = size
        self.files = sorted(path for path in Path(data).glob("*/*") if path.suffix.lower() in (".jpg", ".jpeg"))
        self.classes = sorted({path.parent.name for path in self.files})
        if len(self.classes) < 2:
            raise weft.ConfigError(f"{data!r} needs at least two subfolders with JPEG files, one per class.")

    def data(self):
        samples = [(path, self.classes.index(path.parent.name)) for path in self.files]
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


def write_sample(folder, per_class=400):
    """Write noisy pictures of discs, rings and triangles."""
    rng = np.random.default_rng(0)
    for name, sides in [("disc", 60), ("ring", 60), ("triangle", 3)]:
        Path(folder, name).mkdir(parents=True)
        for number in range(per_class):
            image = Image.fromarray(rng.integers(0, 100, (30, 40, 3), np.uint8)).resize((320, 240))
            circle = (*rng.uniform((130, 100), (190, 140)), rng.uniform(45, 70))
            color = tuple(rng.integers(130, 256, 3))
            style = {"outline": color, "width": 15} if name == "ring" else {"fill": color}
            ImageDraw.Draw(image).regular_polygon(circle, sides, rotation=rng.uniform(0, 360), **style)
            image.save(Path(folder, name, f"{number}.jpg"), quality=90)


if __name__ == "__main__":
    write_sample(sys.argv[1])
