"""Scripts for torchrun train on a node that has fewer GPUs than workers."""

import gpus
import pytest
import ranks
from workspace import requires

pytestmark = gpus.marks
NODES = pytest.mark.parametrize(("gpu_count", "workers"), [(1, 2), (2, 3)])


def train(workspace, source, gpu_count, workers):
    """Returns what the workers have recorded, after checking that they have trained one model."""
    script = ranks.write(workspace, source)
    done = ranks.start(workspace, f"--workers {workers}", script, gpu_count=gpu_count).finish()
    assert ("every worker on this node has LOCAL_RANK=0" in done.stderr) == (gpu_count == 1)
    records = ranks.records(workspace, workers)
    assert all(record["weight"] == records[0]["weight"] != 0 for record in records)
    return records


@NODES
def test_ddp_opens_the_gpu_at_its_local_rank(workspace, gpu_count, workers):
    source = """
    torch.cuda.set_device(ordinal := int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    layer = nn.Linear(1, 1, bias=False).cuda()
    nn.init.zeros_(layer.weight)
    model, optimizer = DDP(layer, device_ids=[ordinal]), torch.optim.SGD(layer.parameters(), 1)
    model(torch.full((1, 1), 2.0 * rank).cuda()).sum().backward()
    optimizer.step()
    record(weight=layer.weight.item())
    """
    assert train(workspace, source, gpu_count, workers)[0]["weight"] == pytest.approx(1 - workers)


@pytest.mark.ci
@pytest.mark.parametrize(("gpu_count", "workers"), [(1, 2), pytest.param(2, 3, marks=pytest.mark.slow)])
@requires("lightning")
def test_lightning_prepares_its_data_once(workspace, gpu_count, workers):
    source = """
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer, self.has_prepared = nn.Linear(1, 1), False
        def prepare_data(self):
            self.has_prepared = True
        def training_step(self, batch):
            return self.layer(batch).square().mean()
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    options = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False, max_epochs=1)
    trainer = lightning.Trainer(accelerator="cuda", strategy="ddp", devices=size, **options)
    trainer.fit(model := Model(), torch.utils.data.DataLoader(torch.arange(6.0)[:, None]))
    record(weight=model.layer.weight.item(), first=model.has_prepared, steps=trainer.global_step)
    """
    records = train(workspace, source, gpu_count, workers)
    assert [(r["first"], r["steps"]) for r in records] == [(n == 0, 6 // workers) for n in range(workers)]


@NODES
@requires("accelerate")
def test_accelerate_has_one_local_main_process(workspace, gpu_count, workers):
    source = """
    from accelerate import Accelerator
    accelerator, layer = Accelerator(), nn.Linear(1, 1)
    model, optimizer = accelerator.prepare(layer, torch.optim.SGD(layer.parameters(), 1))
    with accelerator.local_main_process_first():
        x = torch.full((1, 1), 1.0 + rank, device=accelerator.device)
    accelerator.backward(model(x).sum())
    optimizer.step()
    record(weight=layer.weight.item(), first=accelerator.is_local_main_process, device=x.device.type)
    """
    records = train(workspace, source, gpu_count, workers)
    assert [(r["first"], r["device"]) for r in records] == [(n == 0, "cuda") for n in range(workers)]
