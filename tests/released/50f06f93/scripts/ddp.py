"""A DDP script with BatchNorm, which continues from its own checkpoint."""
import os, time
import torch, torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.sin(torch.arange(640 * 6).reshape(640, 6) ** 2 * 0.37)
y = (x[:, 0] + x[:, 1] * x[:, 2] > 0).long()
net, first = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 2)), 0
optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
if os.path.exists("ddp-async.pt"):
    first, weights, moments = torch.load("ddp-async.pt")
    net.load_state_dict(weights)
    optimizer.load_state_dict(moments)
model, data = nn.parallel.DistributedDataParallel(net), TensorDataset(x, y)
loader = DataLoader(data, 16, sampler=DistributedSampler(data))
for epoch in range(first, 8):
    print("epoch", epoch, flush=True)
    for inputs, labels in loader:
        time.sleep(float(os.environ.get("PAUSE", 0)))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    if dist.get_rank() == 0:
        torch.save((epoch + 1, net.state_dict(), optimizer.state_dict()), "ddp-async.pt")
print(f"accuracy {(net.eval()(x).argmax(1) == y).float().mean():.3f}")
