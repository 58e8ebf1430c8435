"""What the dashboard, `top` and `watch` show of a study's runs."""

import json
import re
import urllib.request

import pytest
import site_script
from studies import NO_PROXY
from workspace import until

pytestmark = pytest.mark.ci


class Pages:
    """The pages that a process serves."""

    def __init__(self, process):
        process.until(lambda: re.search(r"http://\S+\n", process.output))
        self.url = re.search(r"http://[^/\s]+", process.output)[0]

    def get(self, path):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(self.url + path, timeout=60) as response:
            return response.read().decode()

    def text(self, path):
        return re.sub(r"<[^>]*>", " ", self.get(path).partition("<main>")[2])

    def runs(self):
        return {run["name"]: run for run in json.loads(self.get("/api/v1/runs"))}

    def wait_for(self, **phases):
        until(lambda: {name: run["phase"] for name, run in self.runs().items()} == phases)

    def wait_for_validation(self, name, round):
        """Returns the accuracy of the model after this round."""
        found = until(lambda: [at for at in self.runs()[name]["evaluations"] if at["round"] == round])
        return found[0]["accuracy"]


def test_a_study_is_shown_by_round_from_run_to_run(study):
    workspace = study.workspace
    study.start([0], "--rounds 3")
    study.invite("board", "--viewer")
    dashboards = [
        Pages(workspace.start("windlass", "dashboard", path, "--listen", "localhost:0", env=NO_PROXY))
        for path in ("study", "board.invite")
    ]
    study.site(0, "--hold 2 --hold 3", flags="--all-runs")
    accuracies = [site_script.accuracy(model, [0]) for model in site_script.oracle([[0]] * 3)]
    for pages in dashboards:
        assert pages.wait_for_validation("study", 1) == pytest.approx(accuracies[1])
        until(lambda pages=pages: "round 3 of 3" in pages.text("/runs/study"))
        assert pages.runs()["study"]["left_s"] is not None
        assert "Validation accuracy" in pages.text("/runs/study") and ">round</text>" in pages.get("/")
        for path in "/", "/runs/study", "/runs/study/workers", "/runs/study/rounds":
            assert re.findall(r"\b(?:steps?|staleness|test)\b", pages.text(path).lower()) == []

    study.release(2)
    study.server.finish()
    study.serve("--run longer --rounds 8 --init-from first.safetensors", is_new=False)
    study.wait_until_held(3, 0)
    for pages in dashboards:
        pages.wait_for(study="done", longer="training")
        assert pages.wait_for_validation("study", 3) == pytest.approx(accuracies[3])
    watch = workspace.start("windlass", "watch", "study")
    watch.until(lambda: "round 4 of 8" in watch.output)
    for text in watch.output, workspace.run("windlass", "top", "study", "--once").stdout:
        assert re.search(r"round 4 of 8 .* left", text) and not re.search("step|stale", text.lower())
        assert f"validation accuracy {accuracies[2]:.2%} after round 2" in text

    # A killed server leaves its address behind, at which another run now answers.
    study.restart("--run third --rounds 8 --init-from first.safetensors")
    for pages in dashboards:
        pages.wait_for(study="done", longer="unreachable", third="training")
