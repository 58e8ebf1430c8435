"""A DDP script that continues from its own checkpoint, if it is given the name of one."""
import os, sys, time
import torch, torch.distributed as dist, windlass
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(64, 4)
data, net, first = TensorDataset(x, x.sum(1, keepdim=True)), torch.nn.Linear(4, 1), 0
if sys.argv[1:] and os.path.exists(sys.argv[1]):
    first, state = torch.load(sys.argv[1])
    net.load_state_dict(state)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
loader = DataLoader(data, 8, sampler=DistributedSampler(data))
for epoch in range(first, 8):
    print("epoch", epoch)
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        time.sleep(float(os.environ.get("PAUSE", 0)))
    if dist.get_rank() == 0:
        windlass.log(test_loss=torch.nn.functional.mse_loss(net(x), data.tensors[1]).item())
        if sys.argv[1:]:
            torch.save((epoch + 1, net.state_dict()), sys.argv[1])
