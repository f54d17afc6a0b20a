"""An argparse script for the tests of comparisons and studies."""

SCRIPT = """
import argparse, torch, torch.distributed as dist
parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.01)
parser.add_argument("--steps", type=int, default=40)
parser.add_argument("--width", type=int, default=4)
parser.add_argument("--hf-token")
args = parser.parse_args()
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(args.width, 1))
optimizer = torch.optim.SGD(model.parameters(), args.lr)
torch.manual_seed(dist.get_rank())
for step in range(args.steps // dist.get_world_size()):
    optimizer.zero_grad()
    model(torch.randn(8, args.width)).square().mean().backward()
    optimizer.step()
    if step % 5 == 4:
        print(f"error {model.module.weight.norm().item():.12g}")
if dist.get_rank() == 0:
    torch.save(model.state_dict(), "model.pt")
"""
METRIC = r"val_error=error (\S+)"


def write_script(folder):
    (folder / "train.py").write_text(SCRIPT)
    (folder / "model.pt").write_text("the user's model")
