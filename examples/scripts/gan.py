"""A generative adversarial network. It takes two optimizer steps per batch, so it keeps its own loop.

    weft launch --workers 2 examples/scripts/gan.py

With `--data photos --size 16`, it trains on all JPEG and PNG files below that folder. It writes samples.png at the end.

The metric is the Fréchet distance between generated and validation images. That is the formula of FID, but on 8x8
thumbnails instead of an Inception network's activations, so it needs no download.
"""

import argparse
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageOps
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader

import weft

LATENT = 16

parser = argparse.ArgumentParser()
parser.add_argument("--data", help="a folder of images; default: scikit-learn's handwritten digits")
parser.add_argument("--size", type=int, default=8)
parser.add_argument("--lr", type=float, default=5e-4)
parser.add_argument("--epochs", type=int, default=50)
args = parser.parse_args()


def load_images():
    """Return a tensor of shape (images, channels, size, size), with values from -1 to 1."""
    if args.data:
        files = sorted(path for path in Path(args.data).rglob("*") if path.suffix.lower() in (".jpg", ".jpeg", ".png"))
        if len(files) < 10:
            parser.error(f"{args.data!r} needs at least 10 JPEG or PNG files, but has {len(files)}.")
        images = (ImageOps.exif_transpose(Image.open(path)).convert("RGB") for path in files)
    else:
        images = (Image.fromarray(np.uint8(digit * 255 / 16)) for digit in load_digits().images)
    pixels = np.stack([np.atleast_3d(ImageOps.fit(image, (args.size, args.size))) for image in images])
    return torch.from_numpy(pixels).permute(0, 3, 1, 2) / 127.5 - 1


def mlp(inputs, outputs):
    layers = []
    for features in (inputs, 128):
        layers += [nn.Linear(features, 128), nn.LayerNorm(128), nn.LeakyReLU(0.2)]
    return [*layers, nn.Linear(128, outputs)]


def frechet_distance(real, generated):
    a, b = (F.adaptive_avg_pool2d(images, 8).flatten(1).double() for images in (real, generated))
    cross = torch.linalg.eigvals(a.T.cov() @ b.T.cov()).sqrt().real.sum()
    return float((a.mean(0) - b.mean(0)).square().sum() + a.var(0).sum() + b.var(0).sum() - 2 * cross)


run = weft.attach()
torch.manual_seed(0)
images = load_images()
validation, train = images[torch.randperm(len(images))].tensor_split([len(images) // 5])
fixed_noise = torch.randn(len(validation), LATENT).to(run.device)

shape = images.shape[1:]
generator = nn.Sequential(*mlp(LATENT, shape.numel()), nn.Tanh(), nn.Unflatten(1, shape)).to(run.device)
discriminator = nn.Sequential(nn.Flatten(), *mlp(shape.numel(), 1)).to(run.device)
g_optimizer = torch.optim.Adam(generator.parameters(), lr=args.lr, betas=(0.5, 0.999))
d_optimizer = torch.optim.Adam(discriminator.parameters(), lr=args.lr, betas=(0.5, 0.999))
loader = DataLoader(train, batch_size=64, shuffle=True)
generator, discriminator, g_optimizer, d_optimizer, loader = run.prepare(
    generator, discriminator, g_optimizer, d_optimizer, loader
)

for epoch in range(run.load().get("epoch", 0), args.epochs):
    for real in loader:
        real = real.to(run.device)
        noise = torch.randn(len(real), LATENT, device=run.device)  # differs between workers
        fake = generator(noise)

        d_optimizer.zero_grad()
        d_loss = F.softplus(-discriminator(real)).mean() + F.softplus(discriminator(fake.detach())).mean()
        d_loss.backward()
        d_optimizer.step()

        g_optimizer.zero_grad()
        g_loss = F.softplus(-discriminator(fake)).mean()
        g_loss.backward()
        g_optimizer.step()

    with torch.no_grad():
        frechet = frechet_distance(validation, generator(fixed_noise).cpu())
    run.log(loss=run.mean(g_loss), d_loss=run.mean(d_loss), frechet=frechet)
    run.print(f"epoch {epoch + 1}: Fréchet distance {frechet:.2f}")
    run.save(epoch=epoch + 1)

with torch.no_grad():
    samples = torch.cat(list(generator(fixed_noise[:16]).cpu()), 2)
if run.is_main:
    Image.fromarray((samples * 127.5 + 127.5).byte().permute(1, 2, 0).squeeze(2).numpy()).save("samples.png")
