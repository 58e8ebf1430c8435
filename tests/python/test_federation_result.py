"""The sites of a federation get the final model, also without `windlass serve` and a shared directory."""

import pytest
import site_script
from safetensors.numpy import load_file
from studies import SCRIPT, assert_identical, finish, reserve_address, write_csv


@pytest.mark.parametrize("is_script", [True, False])
def test_each_node_saves_the_final_model(workspace, is_script):
    workspace.run("windlass", *"identities --out ids --servers 1 --workers 2".split())
    flags = f"--servers 1 --workers 2 --coordinator {reserve_address(workspace)} --identity ids"
    flags += " --mode fedavg --partition own --quorum 1"
    ranks = []
    for rank in range(2):
        write_csv(workspace.path / f"{rank}.csv", [rank], site_script.training_data)
        built_in = f"--model mlp:4-8-5 --data {rank}.csv --fraction 1 --rounds 3 --pull-codec int8".split()
        workload = ["--", *SCRIPT, rank, "--epochs", 3] if is_script else built_in
        command = ["windlass", "join", f"node{rank}", *flags.split(), *workload]
        ranks.append(workspace.start(*command, env={"WINDLASS_RANK": str(rank)}))
    finish(*ranks)

    found, expected = load_file(workspace.path / "node1/worker-1.safetensors"), workspace.model("node0")
    assert_identical(map(found.get, expected), expected.values())
