"""How `python -m windlass` starts a script that opens a process group."""

import pytest
import ranks
from workspace import requires

pytestmark = pytest.mark.ci

pytest.importorskip("torch")


@pytest.mark.slow
def test_a_module_gets_all_gpus_once_it_opens_a_process_group(workspace):
    source = """
    import sys, windlass
    dist.init_process_group("nccl")
    windlass.log(reward=12.5)
    try:
        windlass.mean(1.0)
    except windlass.Refused as error:
        record(gpus=os.environ["CUDA_VISIBLE_DEVICES"], arguments=sys.argv[1:], refusal=str(error))
    """
    ranks.write(workspace, source)
    done = ranks.start(
        workspace, "--workers 2", "-m", "script", "-x", env={"CUDA_VISIBLE_DEVICES": "4,5"}
    ).finish()
    assert done.stderr.count("running the script again") == 1
    for record in ranks.records(workspace):
        assert (record["gpus"], record["arguments"]) == ("4,5", ["-x"]) and "process group" in record[
            "refusal"
        ]
    assert '"reward":12.5' in (workspace.path / "run/events.jsonl").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(("env", "reruns"), [({}, 1), ({"WINDLASS_PROCESS_GROUP": "1"}, 0)])
def test_a_loader_s_length_is_whole_before_the_process_group_opens(workspace, env, reruns):
    source = """
    length = len(torch.utils.data.DataLoader(range(10), shuffle=True))
    dist.init_process_group()
    record(length=length)
    """
    done = ranks.start(workspace, "--workers 2", ranks.write(workspace, source), env=env).finish()
    assert done.stderr.count("running the script again") == reruns
    assert ranks.records(workspace) == [{"length": 10}] * 2


@pytest.mark.slow
def test_a_script_that_numbers_its_own_ranks_is_rejected(workspace):
    done = ranks.train(workspace, "dist.init_process_group('gloo', rank=0, world_size=4)", code=5)
    assert "got rank=0 and world_size=4" in done.stderr


@pytest.mark.slow
@requires("accelerate")
def test_accelerate_matches_torchrun(workspace):
    source = """
    from accelerate import Accelerator
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    torch.manual_seed(0)
    model, loader = nn.Linear(3, 1), torch.utils.data.DataLoader(torch.randn(50, 3), 4, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.Adam(model.parameters(), 0.1), loader)
    for x in [*loader, *loader]:
        with accelerator.accumulate(model):
            accelerator.backward((model(x) - 1).square().mean())
            optimizer.step()
            optimizer.zero_grad()
    record(weight=accelerator.gather(model.module.weight.detach()).tolist())
    """
    script = ranks.write(workspace, source)
    ranks.torchrun(workspace, 2, script)
    expected = ranks.records(workspace)
    (workspace.path / "record-0.json").unlink()
    ranks.start(workspace, "--workers 2", script).finish()
    assert ranks.records(workspace) == expected


def test_a_device_mesh_opens_the_process_group(workspace):
    source = """
    mesh = dist.init_device_mesh("cpu", (size,))
    dist.all_reduce(total := torch.ones(1), group=mesh.get_group())
    record(backend=dist.get_backend(), total=total.item())
    """
    ranks.train(workspace, source)
    assert ranks.records(workspace) == [{"backend": "windlass", "total": 2}] * 2
