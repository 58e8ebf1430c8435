"""Combiners, against an oracle that sums in the same tree order."""

import tomllib

import numpy as np
import pytest
import site_script
from studies import Study, finish, serve_built_in

pytestmark = pytest.mark.ci

TREE = [[0, 1], [2, 3, 4, 5]]


def test_two_combiners_match_the_oracle_and_a_flat_study(study):
    server = study.serve(f"{study.describe()} --sites 2 --rounds 3 --keep all")
    north, south = study.combiner("north", TREE[0]), study.combiner("south", TREE[1], "--via tcp")
    finish(*(study.site(site, "--epochs 3") for site in range(6)), north.server, south.server, server)

    study.assert_matches([TREE] * 3, range(6))
    study.assert_shared_by("north", "south")
    models, flat = site_script.oracle([TREE] * 3), site_script.oracle([list(range(6))])
    assert np.linalg.norm(models[1][0] - flat[1][0]) < 1e-6 * np.linalg.norm(flat[1][0])
    pooled = [site_script.accuracy(model, range(6)) for model in models]
    assert [e["metrics"]["accuracy"] for e in study.events("validated")] == pytest.approx(pooled, abs=1e-6)


def test_a_study_continues_without_a_killed_combiner_whose_sites_wait_for_it(study):
    server = study.serve(f"{study.describe()} --sites 2 --quorum 1 --rounds 4")
    north, south = study.combiner("north", TREE[0]), study.combiner("south", TREE[1])
    sites = [study.site(site, "--hold 1" + " --hold 2" * (site == 2)) for site in range(6)]
    study.wait_until_held(1, *range(6))
    north.server.kill()
    study.release(1)
    study.wait_until_held(2, 2)
    north.restart()
    server.until(lambda: server.output.count("north: joined") == 2)
    study.release(2)
    finish(*sites, north.server, south.server, server)

    cohorts = study.cohorts()
    assert (cohorts[:2], cohorts[3]) == ([[0, 1], [1]], [0, 1])
    study.assert_matches([[TREE[member] for member in cohort] for cohort in cohorts], range(6))


def test_a_single_combiner_survives_a_restart_of_the_server_and_a_bad_site(study):
    study.serve(f"{study.describe()} --sites 1 --rounds 3")
    north = study.combiner("north", [0, 1, 2])
    sites = [study.site(site, "--hold 1" + " --scale 1e9 --scaled 2" * (site == 2)) for site in range(3)]
    study.wait_until_held(1, 0, 1, 2)
    server = study.restart()
    study.release(1)
    finish(*sites, north.server, server)
    study.assert_matches([[[0, 1, 2]], [[0, 1, 2]], [[0, 1]]], range(3))
    assert all(study.workspace.json(f"trained-{site}.json") == [0, 1, 2] for site in range(3))


def test_a_combiner_asks_for_a_restart_if_its_server_has_lost_rounds(study):
    study.serve(f"{study.describe()} --sites 1 --rounds 4 --keep 3")
    north = study.combiner("north", [0])
    site = study.site(0, "--hold 3")
    study.wait_until_held(3, 0)
    study.server.kill()
    for checkpoint in sorted(study.path.glob("checkpoints/checkpoint-*"))[-2:]:
        (checkpoint / "manifest").unlink()
    server = study.restart()
    study.release(3)
    assert "gone back to an earlier round" in north.server.finish(5).stderr
    finish(north.restart(), site, server)
    study.assert_shared_by("s0", "north")


def test_combiners_nest_and_mix_with_sites(study):
    server = study.serve(f"{study.describe()} --sites 2 --rounds 2")
    study.invite("s0")
    north = study.combiner("north", [1])
    north.restart("--sites 2")
    town = north.combiner("town", [2, 3])
    finish(*(study.site(site) for site in range(4)), town.server, north.server, server)
    study.assert_matches([[0, [1, [2, 3]]]] * 2, range(4))


def test_feature_statistics_are_pooled_through_a_combiner(study):
    server = serve_built_in(study, "--sites 2")
    study.invite("s0")
    north = study.combiner("north", [1, 2])
    finish(*(study.join(f"s{site}", "--data", f"data{site}") for site in range(3)), north.server, server)

    study.assert_shared_by("s0", "s1", "s2", "north")
    pooled = np.concatenate([site_script.training_data(site)[0][:, 2] * 50 + 900 for site in range(3)])
    scale = tomllib.loads((study.workspace.path / "s2/plan.toml").read_text())["data"]["schema"]["scale"]
    assert [scale["means"][2], scale["deviations"][2]] == pytest.approx(
        [pooled.mean(), pooled.std()], rel=1e-5
    )


@pytest.mark.parametrize("flags", ["--aggregate median", "--mode fedbuff"])
def test_a_study_that_has_no_weighted_mean_cannot_invite_combiners(study, flags):
    study.serve(f"{study.describe()} --sites 3 --rounds 1 {flags}")
    failed = study.workspace.run("windlass", "invite", "study", "north", "--combiner", code=2)
    assert "cannot have combiners" in failed.stderr


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--round-deadline 60s", "rounds end after 60 s"),
        ("--lr 2", "`--lr` cannot be used with `--upstream`"),
    ],
)
def test_a_combiner_rejects_settings_that_conflict_with_its_server(study, flags, problem):
    study.serve(f"{study.describe()} --sites 1 --rounds 1 --round-deadline 60s")
    study.invite("north", "--combiner")
    address = Study(study.workspace).address
    command = f"serve north --upstream north.invite --address {address} --listen {address} --sites 1 {flags}"
    assert problem in study.workspace.run("windlass", *command.split(), code=2).stderr
