"""Trains on a stream that Windlass splits among the workers."""
import os, time
import torch, windlass.torch

torch.manual_seed(0)
x = torch.randn(64, 4)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(zip(x, x.sum(1, keepdim=True)))


model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(Stream(), 8))
for epoch in windlass.epochs(8):
    print("epoch", epoch)
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        time.sleep(float(os.environ.get("PAUSE", 0)))
windlass.torch.finish(model)
