"""The `torch.distributed` backend agrees with gloo, and reports misuse instead of hanging."""

import os
import re
from pathlib import Path

import pytest
import ranks

pytestmark = pytest.mark.ci

torch = pytest.importorskip("torch")

SEED = int(os.environ.get("WINDLASS_TEST_SEED", "0"))
CASES = Path(__file__).with_name("collective_cases.py")


@pytest.mark.parametrize(
    ("size", "flags", "repetitions", "device"),
    [
        pytest.param(2, "--servers 1", 1, "cuda", marks=[pytest.mark.gpu, pytest.mark.slow]),
        (3, "--servers 2", 1, "cpu"),
        pytest.param(2, "--servers 2 --shards-per-server 3", 10, "cpu", marks=pytest.mark.slow),
        pytest.param(3, "--servers 1", 10, "cpu", marks=pytest.mark.slow),
    ],
)
def test_collectives_agree_with_gloo(workspace, size, flags, repetitions, device):
    script = CASES, "windlass", SEED, repetitions, device
    ranks.start(workspace, f"--workers {size} {flags}", *script, gpu_count=int(device == "cuda")).finish()
    ranks.torchrun(workspace, size, CASES, "gloo", SEED, repetitions)
    for rank in range(size):
        expected, found = (torch.load(workspace.path / f"{name}-{rank}.pt") for name in ("gloo", "windlass"))
        assert found.keys() == expected.keys()
        supported = [name for name in expected if expected[name] is not None]
        # In PyTorch 2.7, gloo lacks one of the collectives.
        kinds, fraction = (13, 0.7) if torch.__version__ < "2.8" else (14, 0.8)
        assert len({name.split()[0] for name in supported}) == kinds
        assert len(supported) > fraction * len(expected)
        for name in supported:
            if torch.__version__ < "2.8" and name.startswith("reduce_scatter") and " SUM " not in name:
                continue  # This version of gloo ignores the operation, and returns the sum.
            for ours, theirs in zip(found[name], expected[name], strict=True):
                # Only the order of three rounded operations may differ.
                is_rounded = size > 2 and re.search("(float|complex).* (SUM|AVG|PRODUCT)", name)
                tolerance = 8 * torch.finfo(ours.dtype).eps if is_rounded else 0
                torch.testing.assert_close(
                    ours,
                    theirs,
                    rtol=tolerance,
                    atol=tolerance,
                    msg=lambda text, name=name: f"{name}: {text}",
                )


@pytest.mark.ci
@pytest.mark.fresh_interpreter
def test_the_variables_are_those_of_torchrun(workspace):
    script = ranks.write(workspace, "dist.init_process_group('gloo'); record(**os.environ); dist.barrier()")
    ranks.torchrun(workspace, 2, script)
    expected = ranks.records(workspace)
    ranks.start(workspace, "--workers 2", script, env={"CUDA_VISIBLE_DEVICES": ""}).finish()
    same = "RANK LOCAL_RANK GROUP_RANK ROLE_RANK WORLD_SIZE LOCAL_WORLD_SIZE GROUP_WORLD_SIZE ROLE_WORLD_SIZE"
    present = "MASTER_ADDR MASTER_PORT TORCHELASTIC_MAX_RESTARTS TORCHELASTIC_RUN_ID"
    for ours, theirs in zip(ranks.records(workspace), expected, strict=True):
        for name in [*same.split(), "ROLE_NAME", "TORCHELASTIC_RESTART_COUNT"]:
            assert ours[name] == theirs[name], name
        assert all(ours[name] for name in present.split())


def test_a_script_can_ask_for_the_backend_without_the_module_runner(workspace):
    source = """
    import torch, torch.distributed as dist, windlass.torch
    dist.init_process_group("windlass")
    dist.all_reduce(total := torch.tensor(dist.get_rank() + 1))
    print("total", total.item(), "of", dist.get_world_size(), "with", dist.get_backend())
    """
    assert "total 3 of 2 with windlass" in workspace.train(source, "--workers 2").stdout
    assert "requires the launcher" in workspace.run(*workspace.write(source), code=1).stderr


@pytest.mark.slow
def test_calls_overlap_with_the_script_and_with_other_groups(workspace):
    source = """
    dist.init_process_group("nccl")
    other, first, second = dist.new_group(), torch.ones(300_000), torch.ones(1)
    if rank == 1:
        wait_for("returned")
        dist.all_reduce(second, group=other)
        dist.all_reduce(first)
        touch("completed")
    else:
        work = dist.all_reduce(first, async_op=True)
        assert not work.is_completed()
        touch("returned")
        dist.all_reduce(second, group=other)
        # The call makes progress although this thread never enters the backend.
        wait_for("completed")
        while not work.is_completed():
            time.sleep(0.01)
        assert work.get_future().wait()[0].data_ptr() == first.data_ptr()
    # Rank 0 exits without waiting for this call.
    time.sleep(rank)
    dist.broadcast(second, 0, async_op=rank == 0)
    record(first=first.unique().tolist(), second=second.tolist())
    """
    ranks.train(workspace, source)
    assert ranks.records(workspace) == [{"first": [2], "second": [2]}] * 2


def test_parts_may_differ_in_size(workspace):
    source = """
    dist.init_process_group()
    for unit in 1, 100_000:
        parts = [torch.arange(unit * length) + rank for length in (1, 2)]
        dist.reduce_scatter(out := torch.empty_like(parts[rank]), parts)
        assert out.equal(2 * torch.arange(len(out)) + 1)
        dist.all_to_all(outputs := [out, out.clone()], parts)
        assert all(part.equal(torch.arange(len(out)) + sender) for sender, part in enumerate(outputs))
    """
    ranks.train(workspace, source)


def test_what_is_not_supported_raises_by_name_and_leaves_the_group_usable(workspace):
    source = """
    dist.init_process_group()
    x, errors = torch.ones(2), []
    for call in [
        lambda: dist.all_to_all_single(torch.ones(3), x),
        lambda: dist.all_to_all_single(torch.ones(4), x),
        lambda: dist.all_to_all([x], [x, x]),
        lambda: dist.recv(x),
        lambda: dist.broadcast(x.to_sparse(), 0),
        lambda: dist.all_reduce(x, dist.ReduceOp.BAND),
        lambda: dist.distributed_c10d._get_default_store().get("key"),
    ]:
        try:
            call()
        except (RuntimeError, ValueError) as error:
            errors.append(str(error))
    dist.all_reduce(x)
    record(errors=errors, x=x.tolist())
    """
    ranks.train(workspace, source)
    names = [
        "cannot split 3 rows",
        "has sent 4 bytes",
        "needs 2 inputs and outputs",
        "recv without a source",
        "sparse",
        "BAND",
        "Store",
    ]
    for record in ranks.records(workspace):
        assert record["x"] == [2, 2]
        for name, error in zip(names, record["errors"], strict=True):
            assert name in error


@pytest.mark.slow
def test_mismatched_calls_name_the_ranks(workspace):
    source = """
    dist.init_process_group()
    x, errors = torch.ones(4), []
    for usual, odd in [
        (lambda: dist.all_reduce(x), lambda: dist.barrier()),
        (lambda: dist.all_reduce(x), lambda: dist.all_reduce(torch.ones(5))),
        (lambda: dist.all_reduce(x), lambda: dist.all_reduce(x.int())),
        (lambda: dist.all_reduce(x), lambda: dist.all_reduce(x, dist.ReduceOp.MAX)),
        (lambda: dist.broadcast(x, 0), lambda: dist.broadcast(x, 2)),
        (lambda: dist.all_reduce(torch.ones(2_000_000)), lambda: dist.all_reduce(torch.ones(1))),
    ]:
        try:
            (odd if rank == 2 else usual)()
        except dist.DistBackendError as error:
            errors.append(str(error))
    dist.all_reduce(x := torch.ones(1))
    record(errors=errors, x=x.item())
    """
    ranks.train(workspace, source, "--workers 3 --servers 2")
    odd = ["barrier", "5 float32", "int32", "MAX", "from rank 2", "on 1 float32"]
    for record in ranks.records(workspace, 3):
        assert record["x"] == 3
        for call, error in zip(odd, record["errors"], strict=True):
            assert re.search(f"rank 2 is calling [^,;]*{call}", error), error


@pytest.mark.parametrize(
    ("call", "end"),
    [
        ("dist.all_reduce(torch.ones(1))", "raise SystemExit"),
        pytest.param("dist.recv(torch.ones(1), 1)", "dist.destroy_process_group()", marks=pytest.mark.slow),
        pytest.param("dist.barrier(group)", "os._exit(0)", marks=pytest.mark.slow),
        pytest.param("DDP(nn.Linear(1, 1))", "raise SystemExit", marks=pytest.mark.slow),
    ],
)
def test_an_exited_rank_is_named(workspace, call, end):
    source = f"""
    dist.init_process_group()
    group = dist.new_group()
    if rank == 1:
        {end}
    else:
        {call}
    """
    done = ranks.train(workspace, source, "--workers 2 --restarts 0", code=5)
    assert "rank 1 has left the run" in done.stderr


@pytest.mark.slow
def test_timeouts_name_the_missing_rank(workspace):
    source = """
    dist.init_process_group()
    second, errors = datetime.timedelta(seconds=1), []
    groups = [dist.new_group(timeout=second) for _ in range(2)]
    if rank == 0:
        work = dist.all_reduce(x := torch.ones(1), async_op=True)
        for call in [
            lambda: dist.all_reduce(torch.ones(1), group=groups[0]),
            lambda: dist.recv(torch.ones(1), 1, groups[1]),
            lambda: work.wait(second),
        ]:
            try:
                call()
            except dist.DistBackendError as error:
                errors.append(str(error))
        touch("timed out")
        work.wait()
    else:
        wait_for("timed out")
        dist.all_reduce(x := torch.ones(1))
    record(errors=errors, x=x.item())
    """
    ranks.train(workspace, source)
    record = ranks.records(workspace)[0]
    collective, message, wait = record["errors"]
    assert "rank 1" in collective and "all_reduce" in collective
    assert "for rank 1" in message
    assert "timeout of wait()" in wait and record["x"] == 2


@pytest.mark.slow
def test_groups_can_be_destroyed_and_created_again(workspace):
    source = """
    totals = []
    for attempt in range(2):
        dist.init_process_group("gloo")
        for _ in range(100):
            group = dist.new_group()
            dist.all_reduce(x := torch.ones(1), group=group)
            (dist.recv if rank else dist.send)(x, 1 - rank, group)
            totals.append(x.item())
            dist.destroy_process_group(group)
        dist.destroy_process_group()
    record(totals=totals)
    """
    ranks.train(workspace, source)
    assert ranks.records(workspace) == [{"totals": [2] * 200}] * 2


@pytest.mark.slow
def test_too_many_calls_at_once_are_rejected(workspace):
    source = """
    dist.init_process_group()
    groups = [dist.new_group() for _ in range(600)][:: 1 - 2 * rank]
    for work in [dist.barrier(group, async_op=True) for group in groups][::-1]:
        work.wait()
    """
    assert "more than 256 calls in progress" in ranks.train(workspace, source, code=5).stderr


def test_monitored_barrier_waits_for_all_ranks_unless_pytorch_reserves_it_for_gloo(workspace):
    source = """
    dist.init_process_group()
    if rank == 0:
        time.sleep(0.2)
        touch("arrived")
    try:
        dist.monitored_barrier()
        record(waited=os.path.exists("arrived"))
    except ValueError as error:
        record(error=str(error))
    """
    ranks.train(workspace, source)
    outcomes = [{"waited": True}]
    if torch.__version__ < "2.16":
        outcomes.append({"error": "monitored_barrier is only implemented for GLOO backend."})
    first, second = ranks.records(workspace)
    assert first == second and first in outcomes


def test_a_temporary_group_has_the_monitored_barrier_that_lightning_prepares_data_with(workspace):
    source = """
    dist.init_process_group()
    found = []
    for name in "fit", "test":
        group = dist.new_group(backend="gloo", timeout=datetime.timedelta(days=10000))
        if rank == 0:
            time.sleep(0.2)
            touch(name)
        group.monitored_barrier()
        found.append(os.path.exists(name))
        dist.destroy_process_group(group)
    record(found=found)
    """
    ranks.train(workspace, source)
    assert ranks.records(workspace) == [{"found": [True, True]}] * 2
