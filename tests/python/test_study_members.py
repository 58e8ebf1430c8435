"""Invitations, revocation, renewal and viewers, and what the dashboard shows of a study."""

import json
import re
import shutil
import time
import urllib.request

import pytest
import site_script
from studies import NO_PROXY, SCRIPT, Study, files_with, finish
from watching import WIDTHS, layout_problems, open_browser
from workspace import requires, until

pytestmark = pytest.mark.ci


def roster(study):
    """The rows of `windlass sites` by name: role, state and key."""
    lines = study.workspace.run("windlass", "sites", "study").stdout.splitlines()[1:]
    return {name: tuple(rest[:3]) for name, *rest in map(str.split, lines)}


def test_a_revoked_site_is_disconnected_and_stays_out_after_a_restart(study):
    server = study.start([0, 1, 2], "--rounds 3")
    sites = [study.site(site, "--hold 1 --hold 2") for site in range(3)]
    study.wait_until_held(1, 0, 1, 2)
    study.workspace.run("windlass", "revoke", "study", "s2")
    revoked_us = time.time() * 1e6
    assert "the organizer has revoked s2" in sites[2].finish(5).stderr
    server.until(lambda: any("revoked" in event["what"] for event in study.events("membership")))
    left_us = next(event["at_us"] for event in study.events("membership") if "revoked" in event["what"])
    assert left_us - revoked_us < 2e6

    study.release(1)
    study.wait_until_held(2, 0, 1)
    server = study.restart()
    assert "the organizer has revoked s2" in study.site(2).finish(5).stderr
    study.release(2)
    finish(*sites[:2], server)
    study.assert_matches([[0, 1, 2], [0, 1], [0, 1]], [0, 1])
    assert [state for _, state, _ in roster(study).values()] == ["complete", "complete", "revoked"]


def test_an_invitation_is_bound_to_the_first_key_which_never_leaves_its_site(study):
    server, root = study.start([0], "--rounds 2"), study.workspace.path
    assert roster(study) == {"s0": ("site", "invited", "-")}
    first = study.site(0, "--hold 1")
    study.wait_until_held(1, 0)
    key = re.search(r"with the key (\w+)", first.output)[1]
    assert roster(study) == {"s0": ("site", "enrolled", key)} and key in server.output
    assert f"already used, by the key {key}" in study.site(0, flags="--run-dir copy").finish(5).stderr
    study.release(1)
    finish(first, server)

    secret = (root / "s0/private/0.key").read_text().splitlines()[2]
    assert {file.parent for file in files_with(secret, root)} == {
        root / "s0/private",
        root / "s0/private/runs",
    }
    private = [root / "s0.invite", *root.glob("s*/private/*.key"), *root.glob("s0/private/*.pem")]
    assert {file.stat().st_mode & 0o077 for file in private} == {0}


def test_a_site_that_has_lost_its_key_returns_with_a_new_invitation(study):
    server = study.start([0, 1], "--rounds 2 --quorum 2")
    sites = [study.site(site, "--hold 1") for site in (0, 1)]
    study.wait_until_held(1, 0, 1)
    sites[1].stop()
    shutil.rmtree(study.workspace.path / "s1")
    assert "revoke it first" in study.workspace.run("windlass", "invite", "study", "s1", code=2).stderr
    study.workspace.run("windlass", "revoke", "study", "s1")
    study.invite("s1")
    study.release(1)
    finish(sites[0], study.site(1), server)
    study.assert_matches([[0, 1]] * 2, [0, 1])
    assert study.cohorts() == [[0, 1], [0, 2]]


def test_short_lived_certificates_are_renewed_without_losing_a_round(study):
    study.start([0, 1], "--rounds 24 --certificate-lifetime 30s")
    sites = [study.site(site, "--sleep 1.5 --hold 23") for site in (0, 1)]
    study.wait_until_held(23, 0, 1)
    assert [event["what"] for event in study.events("membership")] == ["joined"] * 2
    # The first certificates have expired by now, so only renewed ones can connect again.
    server = study.restart()
    study.release(23)
    finish(*sites, server)
    study.assert_matches([[0, 1]] * 24, [0, 1])


@pytest.mark.parametrize(
    ("command", "code", "problem"),
    [
        ("invite study ../up", 2, "invalid name"),
        ("invite study new s0", 2, "s0 has already been invited"),
        ("invite nowhere new", 2, "is not a study"),
        ("revoke study s0 unknown", 2, 'no member named "unknown"'),
        ("site board.invite -- true", 2, "windlass dashboard INVITATION"),
        ("dashboard s0.invite", 2, "windlass site INVITATION"),
        ("site first.safetensors -- true", 3, "first.safetensors"),
        ("site study/plan.toml -- true", 3, "format"),
    ],
)
def test_a_mistake_changes_nothing(study, command, code, problem):
    study.start([0], "--rounds 1")
    study.invite("board", "--viewer")
    before = (study.path / "roster.jsonl").read_bytes()
    assert problem in study.workspace.run("windlass", *command.split(), code=code).stderr
    assert (study.path / "roster.jsonl").read_bytes() == before
    assert not (study.workspace.path / "new.invite").exists()


def test_a_site_rejects_the_server_of_another_study(study):
    study.start([0], "--rounds 1").stop()
    other = Study(study.workspace, "other")
    other.address = study.address
    other.serve("--init-from first.safetensors --sites 1 --rounds 1")
    assert "certificate" in study.site(0).finish(None).stderr
    assert "enrolled" not in (other.path / "roster.jsonl").read_text()


def url_of(process):
    process.until(lambda: re.search(r"http://\S+\n", process.output))
    return re.match(r"http://[^/\s]+", re.search(r"http://\S+", process.output)[0])[0]


def api(url):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{url}/api/v1/runs/study", timeout=60) as response:
        return json.load(response).get("study") or {}


def has_validated(url, round, sites):
    return (
        sum((site["validation"] or {}).get("round") == round for site in api(url).get("sites", [])) == sites
    )


@requires("playwright")
@pytest.mark.skipif(not shutil.which("chromium"), reason="not installed: chromium")
def test_the_organizer_and_a_viewer_see_sites_and_combiners_by_name(study):
    server = study.serve(f"{study.describe()} --sites 2 --rounds 2 --dashboard")
    north = study.combiner("north", [1, 2])
    study.invite("s0")
    north.invite("s3")
    study.invite("board", "--viewer")
    north.site(3, flags="--validate-only")
    north.server.until(lambda: "s3: joined" in north.server.output)
    for site in range(3):
        study.site(site, "--hold 1" * (site == 0))
    viewer = study.workspace.start(
        "windlass", "dashboard", "board.invite", "--listen", "localhost:0", env=NO_PROXY
    )

    model = site_script.oracle([[[1, 2], 0]])[-1]
    accuracies = {"north": site_script.accuracy(model, [1, 2, 3]), "s0": site_script.accuracy(model, [0])}
    counts = [("study", 1, 1), ("north", 2, 3)]
    for url in url_of(server), url_of(viewer):
        until(lambda url=url: has_validated(url, 1, 2))
        until(
            lambda url=url: (
                [(c["name"], c["trainers"], c["validators"]) for c in api(url)["combiners"]] == counts
            )
        )
        found = {site["name"]: dict(site["validation"]["metrics"])["accuracy"] for site in api(url)["sites"]}
        assert found == pytest.approx(accuracies)
        assert dict(api(url)["mean"]["metrics"])["accuracy"] == pytest.approx(
            site_script.accuracy(model, range(4))
        )

    page = open_browser(study.workspace)
    page.goto(f"{url_of(viewer)}/runs/study")
    text = page.inner_text("body")
    assert "active validators" in text and f"The worst site is {min(accuracies, key=accuracies.get)}" in text
    for width in WIDTHS:
        page.set_viewport_size({"width": width, "height": 600})
        assert layout_problems(page) == []
    study.workspace.run("windlass", "revoke", "study", "board")
    assert "the organizer has revoked board" in viewer.finish(5).stderr


def test_a_site_says_which_kind_of_model_the_study_trains(study):
    study.start([0], "--rounds 1")
    (study.workspace.path / "data.csv").write_text("a,label\n1,x\n")
    assert "trains the model of a script" in study.join("s0", "--data", "data.csv").finish(2).stderr
    assert "join" in study.join("s0", "--", SCRIPT[0], "-c", "pass").finish(None).stderr
    finish(study.site(0), study.server)


@pytest.mark.slow
def test_the_start_waits_for_the_replacement_of_a_revoked_site(study):
    server = study.start([0, 1, 2], "--rounds 2")
    study.invite("s3")
    study.workspace.run("windlass", "revoke", "study", "s2")
    sites = [study.site(0), study.site(1)]
    server.until(lambda: "waiting for sites: 2 of 3 are ready (not ready: s3)" in server.output)
    finish(study.site(3), *sites, server)
    study.assert_matches([[0, 1, 3]] * 2, [0, 1, 3])
