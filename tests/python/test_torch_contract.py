"""PyTorch behaves as `_compat` and `_patches` assume, in each version of `scripts/test.sh --all pytorch`.

test_gpu_contract.py runs this file again with a GPU as the default device.
"""

import ast
import copy
import pickle
import warnings
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook  # noqa: E402
from torch.optim import SGD, lr_scheduler  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402
from torch.utils.data import DataLoader  # noqa: E402

import windlass.torch  # noqa: E402
from windlass.torch import _compat, _patches, _step_hooks, _transfer  # noqa: E402
from windlass.torch._distributed import _local  # noqa: E402

DEVICE = torch.get_default_device()
BACKEND = "nccl" if DEVICE.type == "cuda" else "gloo"


@pytest.fixture
def optimizer():
    return SGD([nn.Parameter(torch.ones(2))], lr=0.1)


@pytest.fixture
def ddp(monkeypatch):
    """Creates wrappers in a process group of one rank."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group(BACKEND, store=dist.HashStore(), rank=0, world_size=1)
    yield lambda: nn.parallel.DistributedDataParallel(nn.Linear(2, 2))
    dist.destroy_process_group()


@pytest.fixture
def spy():
    """Installs a second patch on the same attribute, and returns the positional arguments of its calls."""
    installed = []

    def install(patch):
        calls = []

        def record(original, *args, **kwargs):
            calls.append(args)
            return original(*args, **kwargs)

        installed.append(type(patch)(patch.owner, patch.name))
        installed[-1].install(record)
        return calls

    yield install
    for patch in reversed(installed):
        patch.undo()


@pytest.mark.parametrize(
    ("version", "warns"),
    [
        (torch.__version__, False),
        ("2.10.0+cpu", False),
        ("2.3.1", True),
        ("2.99.0a0+git1", True),
        ("3.5", True),
    ],
)
def test_an_untested_version_gets_a_warning(monkeypatch, capsys, version, warns):
    monkeypatch.setattr(torch, "__version__", version)
    _compat.warn_if_untested()
    assert (f"not been tested with PyTorch {version}" in capsys.readouterr().err) == warns


def test_the_version_of_a_tensor_counts_in_place_operations():
    tensor = torch.ones(2)
    before = _compat.version_of(tensor)
    tensor.mul(2)
    assert _compat.version_of(tensor) == before
    tensor[:1].mul_(2)
    assert _compat.version_of(tensor) > before
    with torch.inference_mode():
        assert _compat.version_of(torch.ones(2)) == 0


def test_a_tensor_is_not_plain_within_a_transform():
    found = [_compat.is_plain(torch.ones(2))]
    torch.vmap(lambda row: found.append(_compat.is_plain(row)) or row)(torch.ones(2))
    assert found == [True, False]


def test_a_tensor_on_apple_s_gpu_is_copied_without_streams():
    class OnMps(torch.Tensor):
        device, is_cpu = torch.device("mps", 0), False

        def cpu(self):
            return self.as_subclass(torch.Tensor).clone()

    tensor = torch.ones(2, device="cpu").as_subclass(OnMps)
    _transfer.upload([tensor], [torch.zeros(2, device="cpu")])
    _transfer.Producers(tensor).mark_ready()
    assert _transfer.Handover([tensor]).run(_transfer.download, [tensor])[0].tolist() == [0, 0]


def test_tensors_are_joined_and_filled_at_once_under_any_autocast():
    tensors = [torch.arange(6.0).view(2, 3).T.half(), torch.tensor(6.0).half()]
    with torch.autocast("cpu"):
        flat = _compat.flattened(tensors)
        assert flat.tolist() == [0, 3, 1, 4, 2, 5, 6] and _compat.concatenated([flat]).equal(flat)
    _compat.copy_each(tensors, _compat.unflattened(2 * flat.float(), tensors))
    assert _compat.flattened(tensors).equal(2 * flat)
    assert _compat.flattened([flat]).data_ptr() == flat.data_ptr()


def test_the_entries_of_a_module_are_listed_unless_it_keeps_them_in_its_own_way():
    class Hiding(torch.nn.Module):
        def named_parameters(self, *_, **__):
            return iter(())

    inner = torch.nn.BatchNorm1d(1)
    entries = _compat.entry_lister([torch.nn.Sequential(inner)])()
    assert {id(inner), id(inner.weight), id(inner.running_mean)} <= set(map(id, entries))
    assert _compat.entry_lister([Hiding()]) is None


def test_a_tensor_owns_its_memory_unless_it_has_a_view():
    tensor = torch.ones(4)
    assert _compat.owns_memory(tensor)
    view = tensor[1:]
    assert not _compat.owns_memory(tensor) and not _compat.owns_memory(view)


def test_gradient_hooks_are_counted_if_they_can_be():
    parameter = nn.Parameter(torch.ones(2))
    with parameter.register_post_accumulate_grad_hook(print):
        assert _compat.gradient_hook_count([parameter, torch.ones(1)]) == 1
    assert _compat.gradient_hook_count([parameter]) == 0
    assert _compat.gradient_hook_count([object()]) is None


def test_a_nested_backward_pass_has_its_own_id():
    ids = []

    def double(x):
        if (y := 2 * x).requires_grad:
            y.register_hook(lambda _: ids.append(_compat.backward_pass_id()))
        return y

    double(checkpoint(double, double(torch.ones(1, requires_grad=True)), use_reentrant=True)).backward()
    assert ids[0] == ids[2] != ids[1]
    assert _compat.backward_pass_id() == _compat.NO_BACKWARD_PASS not in ids


def test_the_forward_of_a_custom_function_is_recognized():
    seen = []

    class Probe(torch.autograd.Function):
        @staticmethod
        def forward(_, x):
            seen.append(_compat.is_in_autograd_function())
            return x

    Probe.apply(torch.ones(1))
    for mode in torch.enable_grad, torch.no_grad, torch.inference_mode:
        with mode():
            seen.append(_compat.is_in_autograd_function())
    assert seen == [True, False, False, False]


@pytest.mark.parametrize("reduction", ["sum", "mean", "none"])
def test_a_summed_loss_is_recognized(reduction):
    logits = torch.ones(1, 2, requires_grad=True)
    loss = nn.functional.cross_entropy(logits, torch.tensor([0]), reduction=reduction)
    assert _compat.is_summed(loss.grad_fn) == (reduction == "sum")


def test_sums_and_constant_factors_are_recognized():
    x = torch.ones(3, 2, requires_grad=True)
    assert x.sum().grad_fn.name() == "SumBackward0"
    means = x.mean(), nn.functional.mse_loss(x, 2 * x), x.sum()
    assert [_compat.averaged_elements(y.grad_fn) for y in means] == [6, 6, None]
    results = [x + x, -x, 3 * x, x / 4, torch.tensor(2) * x, x * x, x * x.detach(), x.exp()]
    assert [_compat.constant_factor(y.grad_fn) for y in results] == [1, 1, 3, 0.25, 2, None, None, None]


def test_reading_a_gradient_can_be_watched():
    parameter, read = nn.Parameter(torch.ones(1)), []
    with _patches.watching_gradients(read.append):
        parameter.grad = torch.ones(1)
        parameter.sum().backward()
        assert not read and parameter.grad == 2
    assert parameter.grad == 2 and len(read) == 1


def test_a_module_is_constructed_only_after_its_init():
    assert _compat.is_constructed(nn.ReLU()) and not _compat.is_constructed(nn.ReLU.__new__(nn.ReLU))


def test_a_compiled_module_prefixes_its_names():
    compiled = torch.compile(nn.Linear(1, 1, bias=False), backend="eager")
    assert list(dict(compiled.named_parameters())) == [f"{_compat.COMPILED_PREFIX}weight"]


def test_combined_schedulers_reveal_their_parts(optimizer):
    parts = [lr_scheduler.StepLR(optimizer, 1), lr_scheduler.StepLR(optimizer, 2)]
    assert _compat.parts_of(lr_scheduler.ChainedScheduler(parts)) == parts
    assert _compat.parts_of(lr_scheduler.SequentialLR(optimizer, parts, [1])) == parts
    assert _compat.parts_of(parts[0]) == []


def test_a_replaced_step_satisfies_schedulers_and_gets_unscaled_gradients():
    parameter, seen = nn.Parameter(torch.ones(1)), []
    optimizer, scaler = torch.optim.Adam([parameter], fused=True), torch.amp.GradScaler(DEVICE.type)
    with (
        _patches.replaced_step(optimizer, lambda _: seen.append(parameter.grad.item())),
        warnings.catch_warnings(action="error"),
    ):
        scheduler = lr_scheduler.StepLR(optimizer, 1)
        scaler.scale(3 * parameter).backward()
        scaler.step(optimizer)
        scheduler.step()
    assert (seen, parameter.item()) == ([3], 1)
    optimizer.step()
    assert seen == [3] and parameter.item() < 1


def test_loaders_go_through_their_patches_and_reveal_their_position(spy):
    calls = [spy(patch) for patch in (_patches.LOADER_LENGTH, _patches.LOADER_ITER, _patches.LOADER_NEXT)]
    loader = DataLoader(range(6), batch_size=2)
    iterator = iter(loader)
    assert len(loader) == 3 and _compat.position_of(iterator) == (range(6), 0)
    assert next(iterator).tolist() == [0, 1] and _compat.position_of(iterator) == (range(6), 1)
    assert calls == [[(loader,)], [(loader,)], [(iterator,)]]


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_loader_draws_each_batch_s_indices_from_a_source_that_belongs_to_the_epoch(spy):
    calls, starts = spy(_patches.LOADER_NEXT_INDICES), spy(_patches.LOADER_PROCESSES)
    loader = DataLoader(range(5), batch_size=2, num_workers=1, persistent_workers=True, timeout=600)
    source = _compat.index_source_of(iterator := iter(loader))
    assert len(list(iterator)) == 3 <= len(calls) and starts == [(iterator, loader)]
    assert source is not None and _compat.index_source_of(iter(loader)) not in (None, source)
    assert _compat.index_source_of(iter(DataLoader(range(5), batch_size=None))) is None


def test_an_iterator_reveals_its_sampler():
    batched, unbatched = (DataLoader(range(5), batch_size=size) for size in (2, None))
    assert _compat.sampler_of(iter(batched)) is batched.batch_sampler
    assert _compat.sampler_of(iter(unbatched)) is unbatched.sampler


def test_a_cross_entropy_reveals_class_weights_and_ignored_targets():
    logits, targets = torch.zeros(3, 2, requires_grad=True), torch.tensor([0, 1, 1])
    options = [{}, {"weight": torch.ones(2)}, {"ignore_index": 0}]
    losses = [*(nn.functional.cross_entropy(logits, targets, **o) for o in options), logits.sum()]
    assert [_compat.has_unequal_weights(loss.grad_fn) for loss in losses] == [False, True, True, False]


def test_a_training_step_goes_through_the_patches(spy, optimizer):
    backward, step, load = spy(_patches.BACKWARD), spy(_patches.SCALER_STEP), spy(_patches.LOAD_STATE_DICT)
    scaler, module = torch.amp.GradScaler(DEVICE.type), nn.Sequential(nn.ReLU())
    loss = scaler.scale(optimizer.param_groups[0]["params"][0].sum())
    loss.backward()
    scaler.step(optimizer)
    module.load_state_dict({})
    assert [args[0] for args in backward] == [loss]
    assert (step, load) == ([(scaler, optimizer)], [(module, {})])


def test_an_optimizer_and_its_copies_are_observed_once_and_after_the_script_s_hooks(monkeypatch, optimizer):
    events = []
    monkeypatch.setattr(_step_hooks, "_observers", [])
    _step_hooks.observe_optimizers(lambda *_: events.append("before"), lambda _: events.append("after"))
    optimizer.load_state_dict(optimizer.state_dict())
    for own in optimizer, copy.deepcopy(optimizer):
        own.register_step_pre_hook(lambda *_: events.append("script"))
        own.register_step_post_hook(lambda *_: events.append("script"))
        own.step()
    assert events == ["before", "script", "script", "after"] * 2
    assert b"windlass" not in pickle.dumps(optimizer)


def test_subclasses_and_copies_go_through_the_creation_patches(spy, optimizer):
    calls = [spy(patch) for patch in _patches.CREATION]
    created = (
        copy.copy(optimizer),
        lr_scheduler.StepLR(optimizer, 1),
        torch.amp.GradScaler(DEVICE.type),
        DataLoader([]),
    )
    assert [[args[0] for args in found] for found in calls] == [[type(value)] for value in created]


def test_clipping_goes_through_the_norm_patch_or_tables_are_rejected(spy):
    if torch.__version__ < "2.6":
        with pytest.raises(windlass.Refused, match="need PyTorch 2.6"):
            windlass.torch.Embedding(4, 2)
        return
    private, public = map(spy, _patches.TOTAL_NORM)
    parameter = nn.Parameter(torch.ones(1))
    parameter.grad = torch.tensor([3.0])
    assert nn.utils.get_total_norm([parameter.grad]) == nn.utils.clip_grad_norm_([parameter], 9) == 3
    assert len(private) == len(public) == 1


def test_process_groups_go_through_their_patches(spy, request):
    initialized, groups = spy(_patches.INIT_PROCESS_GROUP), spy(_patches.NEW_GROUP)
    wrapped, hooked = spy(_patches.DDP_INIT), spy(_patches.DDP_COMM_HOOK)
    wrapper = request.getfixturevalue("ddp")()
    wrapper.register_comm_hook(None, lambda state, bucket: None)
    dist.new_group([0])
    assert initialized == [(BACKEND,)] and groups[-1][:4] == (1, 0, [0], BACKEND)
    assert wrapped == [(wrapper, wrapper.module)] and hooked[0][0] is wrapper


def test_ddp_passes_its_inputs_through_the_patch(spy, ddp):
    forwarded, wrapper = spy(_patches.DDP_FORWARD), ddp()
    wrapper(inputs := torch.ones(3, wrapper.module.in_features))
    assert forwarded == [(wrapper, inputs)]


def test_ddp_reveals_join_and_the_python_reducer(ddp):
    wrapper = ddp()
    assert not _compat.is_in_join(wrapper) and not _compat.uses_python_reducer(wrapper)
    with wrapper.join():
        assert _compat.is_in_join(wrapper)
    with torch._dynamo.config.patch(optimize_ddp="python_reducer"):
        assert _compat.uses_python_reducer(ddp())


def test_ddp_looks_for_unused_parameters_in_the_group_of_its_reducer(ddp):
    sizes, group = [], _local._Alone()
    wrapper = nn.parallel.DistributedDataParallel(nn.Linear(1, 1), find_unused_parameters=True)
    wrapper.register_comm_hook(None, noop_hook)
    group.allreduce = lambda used, opts: sizes.append(len(used[0])) or group.broadcast(used)
    _compat.set_reducer_group(wrapper, group)
    wrapper(torch.ones(1)).backward()
    assert sizes == [2]


def test_a_patch_is_installed_once_and_undone_without_removing_a_later_wrapper():
    class Owner:
        def value(self):
            return 1

    original, ours, theirs = Owner.value, _patches.Patch(Owner, "value"), _patches.Patch(Owner, "value")
    ours.install(lambda value, owner: value(owner) + 10)
    with pytest.raises(AssertionError, match="already patched"):
        ours.install(print)
    theirs.install(lambda value, owner: value(owner) + 100)
    assert Owner().value() == 111
    ours.undo()
    assert Owner().value() == 101
    theirs.undo()
    ours.undo()
    assert Owner.value is original


def test_no_other_module_patches_pytorch_or_imports_its_private_names():
    """Ruff checks the private attributes."""
    for file in Path(windlass.torch.__file__).parent.rglob("*.py"):
        nodes, names = list(ast.walk(ast.parse(file.read_text()))), {"torch", "dist"}
        for node in nodes:
            if isinstance(node, ast.ImportFrom) and not node.level and node.module.startswith("torch"):
                names |= {alias.name for alias in node.names}
                assert not any("._" in f"{node.module}.{alias.name}" for alias in node.names), file
        for node in nodes:
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                assert ast.unparse(node).split(".")[0] not in names, file
