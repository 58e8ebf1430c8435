"""The contract tests and the differential cases of `join` also hold with a GPU as the default device."""

from pathlib import Path

import gpus
import pytest

torch = pytest.importorskip("torch")

from differential import joined  # noqa: E402, because it imports PyTorch
from differential.problem import cases  # noqa: E402

pytestmark = gpus.marks

# Runs a module on the last GPU, which reveals any use of the current one instead.
ON_LAST_GPU = """
import runpy, sys, torch

_, kind, *sys.argv = sys.argv
torch.set_default_device(f"{kind}:{torch.get_device_module(kind).device_count() - 1}")
runpy.run_module(sys.argv[0], run_name="__main__")
"""
REPRESENTATIVE = """
best_weights_are_restored a_layer_is_unfrozen exponential_moving_average gan gradient_norm_is_clipped
a_scaler_skips_an_overflow_on_one_worker no_sync_with_a_filler unused_parameters running_means_are_averaged
reentrant_activation_checkpointing every_tensor_starts_as_on_rank_0 shuffle_with_a_generator
iterable_dataset_with_a_filler sharded_arrays
""".split()
# These fail without Windlass too. The emulator has no sparse tensors, and the others need the CPU as default.
IMPOSSIBLE = {"sparse_embeddings", "shuffle", "drop_last", "loader_processes", "distributed_sampler"}
IMPOSSIBLE |= {"a_batch_is_inspected_and_epochs_are_cut_short", "steps_cycle_through_the_loader"}


@pytest.mark.parametrize("kind", ["cuda", pytest.param(gpus.OTHER, marks=pytest.mark.slow)])
def test_the_contract_holds(workspace, kind):
    # A forked loader cannot use a GPU.
    omitted = "belongs_to_the_epoch"
    if kind != "cuda":
        # This device has no backend for DDP, and lacks the float64 that GradScaler needs.
        omitted += " or process_groups or ddp or unscaled_gradients or a_training_step"
    file = Path(__file__).with_name("test_torch_contract.py")
    arguments = ["pytest", file, "--tb=short", "-p", "no:cacheprovider", "-k", f"not ({omitted})"]
    environment = gpus.environment(gpus.up_to(2), kind) | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = workspace.run(*gpus.write(workspace, ON_LAST_GPU, kind), kind, *arguments, env=environment)
    assert "skipped" not in done.stdout


@pytest.mark.parametrize(
    ("kind", "names"),
    [
        ("cuda", REPRESENTATIVE),
        pytest.param(
            gpus.OTHER, [name for name in REPRESENTATIVE[::2] if "scaler" not in name], marks=pytest.mark.slow
        ),
        pytest.param(
            "cuda", sorted(cases(joined).keys() - {*REPRESENTATIVE, *IMPOSSIBLE}), marks=pytest.mark.slow
        ),
    ],
    ids=["cuda", gpus.OTHER, "rest"],
)
def test_scripts_that_join_match_one_process(workspace, subtests, kind, names):
    script = [*gpus.write(workspace, ON_LAST_GPU, kind), kind, "differential.runner", "joined", *names]
    environment = gpus.environment(gpus.up_to(4), kind)

    def take_result(name, rank):
        (file,) = workspace.path.glob(f"{name}.{rank}.*.pt")
        result = torch.load(file, map_location="cpu")
        file.unlink()
        return result

    workspace.run(*script, env=environment)
    expected = {name: take_result(name, 0) for name in names}
    workspace.run("windlass", "train", "--run-dir", "run", "--workers", 2, "--", *script, env=environment)
    for name in names:
        with subtests.test(name):
            for rank in range(2):
                torch.testing.assert_close(take_result(name, rank), expected[name], atol=1e-4, rtol=0)
