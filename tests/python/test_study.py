"""Sites that train a script together: results, faults, bad updates and validation."""

import json
import re
import signal

import numpy as np
import pytest
import site_script
from safetensors.numpy import load_file
from studies import SCRIPT, assert_identical, files_with, finish, reserve_address, serve_built_in, write_csv
from watching import children, is_running
from workspace import until

pytestmark = pytest.mark.ci


def test_unequal_sites_match_one_process_and_validate_every_model(study):
    server = study.start([0, 1, 2], "--rounds 4")
    study.invite("s3")
    validator = study.site(3, flags="--validate-only")
    server.until(lambda: "s3: joined" in server.output)
    sites = [study.site(site, "--epochs 4") for site in range(3)]
    finish(*sites, validator, server)

    study.assert_matches([[0, 1, 2]] * 4, range(4))
    assert all("warning" not in site.output for site in [*sites, validator])
    for site in range(4):
        assert [e["round"] for e in study.events("validation") if e["worker"] == site] == [0, 1, 2, 3, 4]
    pooled = [site_script.accuracy(model, range(4)) for model in site_script.oracle([[0, 1, 2]] * 4)]
    assert [e["metrics"]["accuracy"] for e in study.events("validated")] == pytest.approx(pooled, abs=1e-6)
    assert study.workspace.summary("study")["test_accuracy"] == pytest.approx(pooled[-1], abs=1e-6)


def test_faulty_sites_leave_alone_and_their_errors_stay_with_them(study):
    server = study.start([0, 1, 2, 3, 4], "--rounds 5 --quorum 2 --join-timeout 1")
    other_shape = study.site(4, "--features 41")
    assert "w of shape [41, 5]" in other_shape.finish(5).stderr
    failing = study.site(2, "--hold 0 --fail 1")
    server.until(lambda: "s2: joined" in server.output)
    sites = [study.site(site, "--hold 0 --hold 3") for site in (0, 1)]
    study.wait_until_held(0, 0, 1, 2)
    study.release(0)
    assert "MARKER-4711" in failing.finish(5).stderr
    study.wait_until_held(3, 0, 1)
    sites.append(study.site(3, "--hold 3"))
    study.wait_until_held(3, 3)
    study.release(3)
    finish(*sites)

    server.until(lambda: "waiting for s2, s4 to fetch the model" in server.output)
    study.workspace.run("windlass", "revoke", "study", "s4")
    finish(study.site(2), server)
    study.assert_matches([[0, 1, 2], [0, 1], [0, 1], [0, 1, 3], [0, 1, 3]], [0, 1, 3])
    study.assert_shared_by("s2")
    assert not files_with("MARKER", *(study.workspace.path / name for name in ("study", "s0", "s1", "s3")))
    assert not any("MARKER" in process.output for process in [server, *sites])


def test_a_round_waits_for_a_quorum_and_restarted_sites_continue(study):
    server = study.start([0, 1, 2], "--rounds 4 --quorum 3 --lease 3")
    sites = [study.site(site, "--epochs 4 --hold 2") for site in range(3)]
    study.wait_until_held(2, 0, 1, 2)
    scripts = [script for site in sites[1:] for script in children(site, "site_script")]
    sites[1].kill()
    sites[2].send_signal(signal.SIGINT)
    until(lambda: not any(map(is_running, scripts)))
    study.release(2)
    server.until(lambda: "waiting for sites: 1 of 3 are ready (not ready: s1, s2)" in server.output)
    sites[1:] = [study.site(site, "--epochs 4") for site in (1, 2)]
    finish(*sites, server)

    study.assert_matches([[0, 1, 2]] * 4, range(3))
    assert study.workspace.json("trained-1.json") == [2, 3]


def test_a_restarted_server_costs_no_site_an_epoch(study):
    study.start([0, 1, 2], "--rounds 4 --rejoin-timeout 10min")
    sites = [study.site(site, "--epochs 4" + " --hold 2" * (site == 0)) for site in range(3)]
    study.wait_until_held(2, 0)
    study.server.until(lambda: sum(event["round"] == 2 for event in study.events("validation")) == 3)
    results = study.path / "evaluations.jsonl"
    study.server.until(lambda: results.exists() and results.read_text().count("\n") >= 2)
    server = study.restart()
    study.release(2)
    finish(*sites, server)

    study.assert_matches([[0, 1, 2]] * 4, range(3))
    assert all(study.workspace.json(f"trained-{site}.json") == [0, 1, 2, 3] for site in range(3))
    assert [evaluation["step"] for evaluation in study.workspace.summary("study")["evaluations"]] == [
        0,
        1,
        2,
        3,
        4,
    ]


def test_a_script_that_misses_the_end_gets_the_final_model(study):
    server = study.start([0, 1, 2], "--rounds 3 --round-deadline 3s --stall-timeout 2")
    sites = [study.site(site, "--hold 1" * (site == 2)) for site in range(3)]
    study.wait_until_held(1, 2)
    finish(*sites[:2])
    study.release(1)
    finish(sites[2], server)
    study.assert_matches(study.cohorts(), range(3))
    assert 2 not in study.cohorts()[-1]


def test_a_study_ends_when_its_sites_run_out_of_epochs_and_can_be_extended(study):
    server = study.start([0, 1, 2], "--rounds 10 --rejoin-timeout 1")
    finish(*(study.site(site, f"--epochs {epochs}") for site, epochs in enumerate([2, 3, 5])), server)
    cohorts = [[0, 1, 2], [0, 1, 2], [1, 2]]
    assert "warning: training ended after 3 of 10 rounds" in server.output
    study.assert_matches(cohorts, range(3))

    server = study.serve("--rounds 11 --quorum 3", is_new=False)
    finish(*(study.site(site) for site in range(3)), server)
    study.assert_matches(cohorts + [[0, 1, 2]] * 8, range(3))


@pytest.mark.parametrize(
    "remedy",
    [
        "arrival",
        pytest.param("revocation", marks=pytest.mark.slow),
        pytest.param("more epochs", marks=pytest.mark.slow),
    ],
)
def test_a_site_without_epochs_is_not_counted_as_ready(study, remedy):
    server = study.start([0, 1, 2], "--rounds 3 --join-timeout 1 --rejoin-timeout 1")
    sites = [study.site(0), study.site(1, "--epochs 1")]
    waiting = "waiting for sites: 1 of 2 are ready (not ready: s2; out of epochs: s1)"
    server.until(lambda: waiting in server.output and "this site ran out of epochs" in sites[1].output)
    assert "warning: s1 ran out of epochs" in server.output
    if remedy == "arrival":
        sites.append(study.site(2))
        later_cohorts = [[0, 2]] * 2
    elif remedy == "revocation":
        study.workspace.run("windlass", "revoke", "study", "s2")
        later_cohorts = []
    else:
        sites[1].send_signal(signal.SIGINT)
        sites[1].finish(130)
        sites[1] = study.site(1)
        later_cohorts = [[0, 1]] * 2
    finish(*sites, server)
    study.assert_matches([[0, 1], *later_cohorts], range(len(sites)))
    assert "out of epochs" not in sites[0].output


@pytest.mark.slow
def test_a_study_waits_for_a_site_that_its_quorum_needs_to_return_with_more_epochs(study):
    server = study.start([0, 1], "--rounds 3 --rejoin-timeout 10min")
    other, short = study.site(0), study.site(1, "--epochs 1")
    server.until(lambda: "1 of 2 are ready (out of epochs: s1)" in server.output)
    short.send_signal(signal.SIGINT)
    short.finish(130)
    finish(other, study.site(1), server)
    study.assert_matches([[0, 1]] * 3, range(2))


@pytest.mark.slow
def test_a_combiner_returns_with_its_site(study):
    server = study.serve(f"{study.describe()} --sites 2 --quorum 1 --rounds 4")
    north = study.combiner("north", [1])
    study.invite("s0")
    other, short = study.site(0, "--epochs 4 --hold 2"), study.site(1, "--epochs 1")
    study.wait_until_held(2, 0)
    short.send_signal(signal.SIGINT)
    short.finish(130)
    returned = study.site(1)
    server.until(lambda: server.output.count("north: joined") == 2)
    study.release(2)
    finish(other, returned, north.server, server)
    study.assert_matches([[1, 0], [0], [1, 0], [1, 0]], [0, 1])
    assert "warning: north ran out" in server.output and "warning: s1 ran out" in north.server.output
    assert "s0 ran out" not in server.output and "ran out" not in other.output


@pytest.mark.first(1)
@pytest.mark.parametrize(("scale", "shards"), [("1e9", 1), ("1e9", 3), ("nan", 3)])
def test_a_bad_update_counts_as_a_dropout(study, scale, shards):
    described = study.describe(*SCRIPT, 0, "--ballast", 1000)
    server = study.serve(f"{described} --sites 3 --rounds 3 --shards-per-server {shards}")
    study.invite("s0", "s1", "s2")
    sites = [
        study.site(site, "--ballast 1000" + f" --scale {scale} --scaled 1" * (site == 1)) for site in range(3)
    ]
    finish(*sites, server)
    study.assert_matches([[0, 1, 2], [0, 2], [0, 1, 2]], range(3))
    assert "round 2/3: rejected the update of s1" in server.output
    assert ("this site contains NaN" if scale == "nan" else "far larger") in sites[1].output


def test_one_of_two_sites_cannot_end_the_study_with_nan(study):
    server = study.start([0, 1], "--rounds 4")
    finish(study.site(0), study.site(1, "--scale nan"), server)
    study.assert_matches([[0]] * 4, range(2))
    assert server.output.count("rejected the update of s1") == 4


@pytest.mark.parametrize(
    ("flags", "other"), [("", "--scale nan"), pytest.param("--quorum 2", "", marks=pytest.mark.slow)]
)
def test_three_rounds_without_a_quorum_of_valid_updates_end_the_study(study, flags, other):
    server = study.start([0, 1], f"--rounds 10 {flags}")
    sites = [study.site(0, other), study.site(1, "--scale nan")]
    assert "training diverged" in server.finish(5).stderr
    assert all("training diverged" in site.finish(5).stderr for site in sites)
    assert len(study.events("abandoned")) == 3 and not (study.path / "model.safetensors").exists()


@pytest.mark.parametrize("rule", [pytest.param("mean", marks=pytest.mark.slow), "median", "trimmed:1"])
def test_robust_rules_survive_a_site_that_reverses_its_updates(study, rule):
    server = study.start(range(5), f"--rounds 8 --aggregate {rule}")
    finish(*(study.site(site, "--scale -10" * (site == 2)) for site in range(5)), server)
    accuracy = site_script.accuracy(study.model(), range(5))
    assert accuracy < 0.2 if rule == "mean" else accuracy > 0.87


@pytest.mark.parametrize(("rule", "kept"), [("median", slice(2, 3)), ("trimmed:1", slice(1, 4))])
def test_robust_rules_match_numpy(study, rule, kept):
    server = study.start(range(5), f"--rounds 1 --aggregate {rule} --shards-per-server 2")
    finish(*map(study.site, range(5)), server)
    updates = [site_script.mean_update(site_script.initial(), site)[0][0] for site in range(5)]
    np.testing.assert_allclose(study.model()[0], -np.sort(updates, axis=0)[kept].mean(axis=0), atol=1e-7)


def test_a_simulation_can_use_a_robust_rule(workspace):
    script = """
        import numpy as np, windlass
        def fit(parameters, config):
            return [parameters[0] + [1, 2, 1000][config["client"]]], 10, {}
        windlass.train_clients(fit, [np.zeros(4, np.float32)], clients=3, rounds=2)
    """
    workspace.train(script, "--mode fedavg --workers 2 --fraction 1 --aggregate median")
    assert [tensor.tolist() for tensor in workspace.model().values()] == [[4] * 4]


def test_weight_max_caps_the_examples_of_an_update(study):
    server = study.start([0, 2], "--rounds 1 --weight-max 60")
    finish(study.site(0), study.site(2), server)
    updates = [site_script.mean_update(site_script.initial(), site)[0] for site in (0, 2)]
    np.testing.assert_allclose(study.model()[0], -(updates[0][0] + updates[1][0]) / 2, atol=1e-7)


def test_the_target_ends_the_study_and_the_best_model_is_kept(study):
    server = study.start([0, 1], "--rounds 50 --target 0.9 --norm-max inf")
    finish(study.site(0, "--scale -20 --scaled 1"), study.site(1), server)
    assert study.cohorts() == [[0, 1]] * 2 and "2 of 50 rounds, because the sites reported" in server.output
    best = load_file(study.path / "best.safetensors")
    assert_identical([best["w"], best["b"]], site_script.oracle([[0, 1]])[-1])


def test_a_study_with_error_feedback_learns_and_survives_a_restart(study):
    study.start([0, 1], "--rounds 4 --push-codec int8 --pull-codec int8")
    sites = [study.site(site, "--hold 2") for site in (0, 1)]
    study.wait_until_held(2, 0, 1)
    server = study.restart()
    study.release(2)
    finish(*sites, server)
    study.assert_shared_by("s0", "s1")
    np.testing.assert_allclose(study.model()[0], site_script.oracle([[0, 1]] * 4)[-1][0], atol=0.01)


@pytest.mark.slow
def test_a_percentage_cannot_reach_the_target(study):
    server = study.start([0, 1, 2], "--rounds 3 --target 0.999")
    sites = [study.site(site, "--accuracy 10" * (site == 2)) for site in range(3)]
    finish(*sites, server)
    assert len(study.cohorts()) == 3 and "outside [0, 1]" in sites[2].output
    assert study.workspace.summary("study")["test_accuracy"] == pytest.approx(
        site_script.accuracy(study.model(), [0, 1])
    )


def test_fedbuff_rejects_bad_updates_and_delivers_its_model(study):
    server = study.start([0, 1, 2], "--mode fedbuff --buffer 2 --rounds 30")
    flags = ["--hold 5", "--scale 1e9 --hold 0", "--hold 5"]
    sites = [study.site(site, f"--sleep 0.02 {flags[site]}") for site in range(3)]
    # An update is outsized only in comparison, so the other sites go first.
    study.wait_until_held(5, 0, 2)
    study.release(0)
    server.until(lambda: study.events("rejection"))
    study.release(5)
    finish(*sites, server)
    assert {event["worker"] for event in study.events("rejection")} == {1}
    assert not any("--round-deadline" in site.output for site in sites)
    study.assert_shared_by("s0", "s1", "s2")
    assert study.workspace.summary("study")["steps"] == 30
    assert site_script.accuracy(study.model(), range(3)) > 0.9


def test_fedbuff_continues_while_any_site_has_epochs_left(study):
    server = study.start([0, 1], "--mode fedbuff --rounds 8")
    sites = [study.site(0, "--epochs 2"), study.site(1, "--epochs 4 --hold 0 --hold 1")]
    server.until(lambda: "s0 ran out of epochs" in server.output)
    study.release(0)
    study.release(1)
    finish(*sites, server)
    assert study.workspace.summary("study")["steps"] == 3


def test_a_site_with_an_unknown_column_is_told_the_columns(study):
    start_built_in(study, "")
    (study.workspace.path / "other.csv").write_text("a,b,c,d,e,label\n" + "1,2,3,4,5,class0\n" * 9)
    assert "columns are a, b, c, d and label" in study.join("s0", "--data", "other.csv").finish(3).stderr


def test_validate_also_works_in_a_local_rehearsal(workspace):
    workspace.run(
        "windlass",
        "train",
        "--run-dir",
        "run",
        "--mode",
        "fedavg",
        "--workers",
        1,
        "--",
        *SCRIPT,
        1,
        "--epochs",
        2,
    )
    expected = [site_script.accuracy(model, [1]) for model in site_script.oracle([[1]] * 2)]
    assert [event["metrics"]["accuracy"] for event in workspace.events("validated")] == pytest.approx(
        expected
    )


def start_built_in(study, flags):
    server = serve_built_in(study, f"--sites 3 {flags}")
    study.invite("s0", "s1", "s2")
    return server


def test_a_built_in_model_matches_one_process(study):
    server, root = start_built_in(study, "--scale none --local-lr 0.0001"), study.workspace.path
    finish(*(study.join(f"s{site}", "--data", f"data{site}") for site in range(3)), server)
    for name, data in ("train", site_script.training_data), ("test", site_script.held_out_data):
        write_csv(root / f"pooled/{name}.csv", range(3), data, [*"abcd", "label", "site"])
    flags = (
        "--mode fedavg --partition column:site --clients 3 --fraction 1 --workers 1 --rounds 3 --scale none"
    )
    flags += " --model mlp:4-8-5 --data pooled --local-lr 0.0001 --run-dir run"
    study.workspace.run("windlass", "train", *flags.split())

    found, expected = study.workspace.model("study"), study.workspace.model()
    assert_identical(map(found.get, expected), expected.values())
    study.assert_shared_by("s0", "s1", "s2")
    accuracies = [
        [e["accuracy"] for e in study.workspace.summary(run)["evaluations"]][-3:] for run in ("study", "run")
    ]
    assert accuracies[0] == pytest.approx(accuracies[1], abs=1e-6)


def test_features_are_scaled_by_the_sites_with_valid_data(study):
    server, root = start_built_in(study, ""), study.workspace.path
    with (root / "data2/train.csv").open("a") as file:
        file.write("1,2,MARKER-4711,4,class0\n")
    sites = [study.join(f"s{site}", "--data", f"data{site}") for site in range(3)]
    error = sites[2].finish(3).stderr
    assert "MARKER-4711" in error and "--drop-column" not in error
    server.until(lambda: "waiting for sites: 2 of 3 are ready (not ready: s2)" in server.output)
    study.workspace.run("windlass", "revoke", "study", "s2")
    finish(*sites[:2], server)

    assert not files_with("MARKER", study.path, root / "s0", root / "s1") and "MARKER" not in server.output
    pooled = np.concatenate([site_script.training_data(site)[0][:, 2] * 50 + 900 for site in (0, 1)])
    scale = pytest.importorskip("tomllib").loads((root / "s0/plan.toml").read_text())["data"]["schema"][
        "scale"
    ]
    assert [scale["means"][2], scale["deviations"][2]] == pytest.approx(
        [pooled.mean(), pooled.std()], rel=1e-5
    )
    evaluated = study.workspace.run("windlass", "eval", "s0", "--data", "data0/test.csv").stdout
    [own] = [e for e in study.events("validation") if (e["worker"], e["round"]) == (0, 3)]
    assert f"{100 * own['metrics']['accuracy']:.2f}" in evaluated


def test_the_organizer_is_warned_of_an_outlier_that_distorts_the_scaling(study):
    server = start_built_in(study, "")
    with (study.workspace.path / "data1/train.csv").open("a") as file:
        file.write("class0,1,2,1e12,4\n")
    finish(*(study.join(f"s{site}", "--data", f"data{site}") for site in range(3)), server)
    assert re.findall(r'standard deviation of "(\w)" is \S+ at (\w+)', server.output) == [("b", "s1")]


@pytest.mark.parametrize(
    ("first", "step", "warns"), [(20240315, 1, True), (20240315, 9, True), (2022, 1, False)]
)
def test_a_column_that_float32_rounds_is_named_in_a_study_and_in_a_local_run(study, first, step, warns):
    server = start_built_in(study, "")
    rows = "".join(f"{i % 5},{first + step * (i % 3)},{i % 7},2023,class{i % 3}\n" for i in range(60))
    for site in range(3):
        (study.workspace.path / f"data{site}/train.csv").write_text("a,b,c,d,label\n" + rows)
    finish(*(study.join(f"s{site}", "--data", f"data{site}") for site in range(3)), server)
    local = study.workspace.run("windlass", "train", "--data", "data0/train.csv", "--epochs", 1)
    for output in server.output, local.stderr:
        assert re.findall(r'the feature "(\w)" stays so close .* accurate \[', output) == ["b"] * warns


def test_a_site_that_misses_a_deadline_is_told(study):
    server = study.start([0, 1], "--rounds 100 --round-deadline 1s --quorum 1")
    sites = [study.site(0, "--sleep 0.2 --hold 0"), study.site(1, "--hold 0")]
    study.wait_until_held(0, 0, 1)
    study.release(0, site=0)
    server.until(study.cohorts)
    study.release(0)
    sites[1].until(lambda: "after its round had closed" in sites[1].output)


def test_sites_follow_a_changed_address_by_editing_their_invitations(study):
    study.start([0], "--rounds 1").stop()
    invitation, moved = study.workspace.path / "s0.invite", reserve_address(study.workspace)
    invitation.write_text(invitation.read_text().replace(study.address, moved))
    study.address = moved
    assert "edit `address`" in study.serve().output
    finish(study.site(0), study.server)


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--sites 2 --rounds 1 --workers 2", "`--workers` cannot be used with `windlass serve`"),
        ("--sites 2", "a new study requires `--rounds`"),
        ("--sites 2 --rounds 1 --mode sync", "a study cannot use `--mode sync`"),
        ("--sites 2 --rounds 1 --quorum 3", "--quorum"),
        ("--sites 2 --rounds 1 --aggregate trimmed:1", "a quorum of at least 3"),
        ("--sites 2 --rounds 1 --missing mean", "`--missing` cannot be used"),
        ("--sites 2 --rounds 1 --mode fedbuff --quorum 1", "`--quorum` requires `--mode fedavg`"),
        ("--sites 2 --rounds 1 --via tcp", "`--via` requires `--upstream`"),
        ("--sites 2 --rounds 1 -- python train.py", "runs no script"),
    ],
)
def test_serve_rejects_flags_before_it_writes_anything(study, flags, problem):
    result = study.workspace.run(
        "windlass", "serve", "study", "--address", study.address, *flags.split(), code=2
    )
    assert problem in result.stderr and not study.path.exists()


def test_a_resumed_study_keeps_its_flags_and_rejects_other_training(study):
    study.start([0], "--rounds 2 --quorum 1 --lr 0.5")
    assert "another `windlass serve`" in study.workspace.run("windlass", "serve", "study", code=2).stderr
    study.server.send_signal(signal.SIGINT)
    assert "windlass serve study" in study.server.finish(130).stderr
    assert "`--lr` differs" in study.workspace.run("windlass", "serve", "study", "--lr", 1, code=2).stderr
    study.serve("--lr 0.5 --rounds 3", is_new=False)
    assert json.loads((study.path / "serve.json").read_text())["quorum"] == ["1"]
    assert "rounds = 3" in (study.path / "plan.toml").read_text()
