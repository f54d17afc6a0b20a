"""Semantic segmentation with a U-Net, trained on cross entropy plus a Dice loss.

    weft run examples/segmentation.py --workers 2

With `--data scans -t classes=2 -t size=256`, it reads each image in scans/images/ and the PNG file of the same name in
scans/masks/. A mask's pixels are class numbers, and 0 is the background. With two classes, all others are foreground.
"""

import random
from pathlib import Path
from typing import Annotated

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageDraw
from torch import nn

import weft


class Scans(torch.utils.data.Dataset):
    def __init__(self, samples, size, classes, augment):
        self.samples = samples
        self.size = (size, size)
        self.classes = classes
        self.augment = augment

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        image, mask = (Image.open(each) if isinstance(each, Path) else each for each in self.samples[index])
        image = torch.from_numpy(np.array(image.convert("RGB").resize(self.size))).permute(2, 0, 1) / 255
        mask = torch.from_numpy(np.array(mask.resize(self.size, Image.Resampling.NEAREST), np.int64))
        if self.classes == 2:
            mask = mask.clamp(max=1)
        if mask.dim() != 2 or mask.max() >= self.classes:
            raise ValueError(
                f"{self.samples[index][1]} must have one channel, with values below classes={self.classes}."
            )
        if self.augment and random.random() < 0.5:
            return image.flip(-1), mask.flip(-1)
        return image, mask


def block(inputs, outputs):
    layers = []
    for channels in (inputs, outputs):
        layers += [nn.Conv2d(channels, outputs, 3, padding=1), nn.GroupNorm(4, outputs), nn.ReLU()]
    return nn.Sequential(*layers)


class UNet(nn.Module):
    def __init__(self, classes, width):
        super().__init__()
        self.stem = block(3, width)
        self.down = nn.ModuleList([block(width, 2 * width), block(2 * width, 4 * width)])
        self.up = nn.ModuleList([block(6 * width, 2 * width), block(3 * width, width)])
        self.head = nn.Conv2d(width, classes, 1)

    def forward(self, images):
        x = self.stem(images)
        skips = []
        for layer in self.down:
            skips.append(x)
            x = layer(F.max_pool2d(x, 2))
        for layer in self.up:
            skip = skips.pop()
            x = layer(torch.cat([skip, F.interpolate(x, skip.shape[2:])], 1))
        return self.head(x)


class Segmentation(weft.Task):
    defaults = weft.Defaults(batch=16, epochs=6)
    metric_goals = {"dice": "max", "iou": "max"}

    def __init__(
        self,
        data: Annotated[str, "a folder with images/ and masks/; default: noisy discs and triangles"] = "",
        classes: Annotated[int, "including the background"] = 3,
        size: int = 32,
        width: Annotated[int, "the channels of the first block, a multiple of 4"] = 8,
    ):
        self.folder = data
        self.classes = classes
        self.size = size
        self.width = width

    def data(self):
        samples = find_pairs(self.folder) if self.folder else [draw_scan() for _ in range(1000)]
        random.Random(0).shuffle(samples)
        cut = len(samples) * 4 // 5
        train = Scans(samples[:cut], self.size, self.classes, augment=True)
        return train, Scans(samples[cut:], self.size, self.classes, augment=False)

    def model(self):
        return UNet(self.classes, self.width)

    def loss(self, model, batch):
        images, masks = batch
        logits = model(images)
        predicted = logits.softmax(1)
        truth = F.one_hot(masks, self.classes).permute(0, 3, 1, 2)
        # This is Dice per image and class. For Dice over the batch, replace each sum s with weft.gather(s).sum(0).
        overlap = (predicted * truth).sum((2, 3))
        area = (predicted + truth).sum((2, 3))
        dice = (2 * overlap + 1) / (area + 1)
        return F.cross_entropy(logits, masks) + 1 - dice.mean()

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=5e-3)

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)

    def evaluate(self, model, batch):
        images, masks = batch
        pairs = masks * self.classes + model(images).argmax(1)
        confusion = pairs.flatten().bincount(minlength=self.classes**2).view(self.classes, -1)
        return {"confusion": (confusion, len(masks))}

    def summarise(self, totals):
        """Average over the classes that occur, without the background."""
        confusion, _ = totals["confusion"]
        overlap = confusion.diag()[1:]
        area = (confusion.sum(0) + confusion.sum(1))[1:]
        return {"dice": (2 * overlap / area).nanmean(), "iou": (overlap / (area - overlap)).nanmean()}


def find_pairs(folder):
    images = sorted(Path(folder).glob("images/[!.]*"))
    if not images:
        raise weft.ConfigError(f"{folder!r} needs the subfolders images and masks, with one file per example in each.")
    pairs = [(image, Path(folder, "masks", f"{image.stem}.png")) for image in images]
    for image, mask in pairs:
        if not mask.exists():
            raise weft.ConfigError(f"{image} has no mask. Add {mask}, or remove the image.")
    return pairs


def draw_scan():
    """Draw a disc and a triangle in random colors, so that only the shape shows the class."""
    mask = Image.new("L", (32, 32))
    for label, sides in [(1, 30), (2, 3)]:
        circle = (*np.random.uniform(6, 26, 2), np.random.uniform(5, 9))
        ImageDraw.Draw(mask).regular_polygon(circle, sides, rotation=np.random.uniform(0, 360), fill=label)
    colors = np.random.randint(40, 176, (3, 3))
    colors[0] = 0
    pixels = colors[np.array(mask)] + np.random.randint(0, 80, (32, 32, 3))
    return Image.fromarray(pixels.astype(np.uint8)), mask
