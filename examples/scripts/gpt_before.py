"""A small byte-level GPT on Python's help texts, with gradient accumulation, mixed precision and no DataLoader."""

import argparse
from pydoc_data.topics import topics

import torch
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--accumulate", type=int, default=2)
parser.add_argument("--amp", action=argparse.BooleanOptionalAction, default=True)
args = parser.parse_args()
BATCH, CONTEXT, WIDTH = 8, 32, 32


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.places = nn.Embedding(256, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        options = {"dropout": 0.0, "batch_first": True, "norm_first": True}
        self.blocks = nn.ModuleList(nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, **options) for _ in range(2))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256, bias=False)
        self.tokens.weight = self.head.weight
        nn.init.normal_(self.places.weight, std=0.02)

    def forward(self, x, y):
        hidden = self.tokens(x) + self.places.weight
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, device=x.device)
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(self.norm(hidden)).flatten(0, 1), y.flatten())


def get_batch():
    windows = text[torch.randint(len(text) - CONTEXT, (BATCH, 1)) + torch.arange(CONTEXT + 1)].to(device)
    return windows[:, :-1], windows[:, 1:]


torch.manual_seed(0)
device = "cuda" if torch.cuda.is_available() else "cpu"
text = torch.tensor(list("".join(topics.values()).encode()))
model = GPT().to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
scaler = torch.amp.GradScaler(device, enabled=args.amp)

for step in range(1, args.steps + 1):
    for _ in range(args.accumulate):
        x, y = get_batch()
        with torch.autocast(device, torch.float16, enabled=args.amp):
            loss = model(x, y)
        scaler.scale(loss / args.accumulate).backward()
    scaler.unscale_(optimizer)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    if step % 10 == 0:
        print(f"step {step}: loss {loss.item():.4f}")

torch.save(model.state_dict(), "gpt.pt")
