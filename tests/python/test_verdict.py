"""A comparison names the cause that was built into it, and following its advice helps."""

import csv
import shutil
import urllib.parse

import pytest
from watching import layout_problems, open_browser
from workspace import requires

pytestmark = pytest.mark.ci

CLUSTER = "--simulate --model softmax --epochs 0.5 --target 0.86 --lr 0.3"
FAST = "--step-time const:5ms --link-rate 1gbit"
SCRIPT = """
import sys, time, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
torch.manual_seed(0)
dist.init_process_group("gloo")
x = torch.randn(192, 300)
data = TensorDataset(x, x[:, :2].argmax(1))
net = torch.nn.Sequential(torch.nn.Linear(300, 300), torch.nn.ReLU(), torch.nn.Linear(300, 2))
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
loader = DataLoader(data, batch_size=8, sampler=DistributedSampler(data))
for epoch in range(2):
    for inputs, labels in loader:
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(inputs), labels)
        time.sleep(float(sys.argv[1]) * dist.get_rank())
        loss.backward()
        optimizer.step()
    print("loss", torch.nn.functional.cross_entropy(net(x), data.tensors[1]).item())
"""


def compare(workspace, flags, *script):
    """Returns the output without its line breaks, and the report."""
    output = workspace.run("windlass", "compare", "--out", "out", *flags.split(), *script).stdout
    assert len(output.splitlines()) <= 30, output
    return " ".join(output.split()), workspace.json("out/report.json")


def run_of(report, name):
    return next(mode["runs"][0] for mode in report["modes"] if mode["name"] == name)


def sheet(workspace, name="report.csv"):
    with (workspace.path / "out" / name).open() as file:
        return list(csv.DictReader(file))


@pytest.mark.parametrize(
    ("row", "flags", "cause", "step"),
    [
        ("async", "--link-rate 20mbit", "over a slow link", "--set async:push-codec=int8"),
        pytest.param(
            "sync",
            "--slow-workers 1 --slow-factor 8",
            "a straggler (worker 3)",
            "--set sync:backup=1",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "fedavg",
            "--clients 4 --partition shards:2 --local-steps 28",
            "on skewed data",
            "--local-steps 7",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "sync",
            "--batch-size 512 --lr auto --target 0.88",
            "batch size is 2,048 instead of 512",
            "--batch-size 128",
            marks=pytest.mark.slow,
        ),
    ],
    ids=["slow link", "straggler", "skewed data", "large batch"],
)
def test_the_cause_is_named_and_the_next_step_helps(workspace, row, flags, cause, step):
    flags = f"{CLUSTER} {FAST} --workers 4 --modes {row} {flags}"
    output, before = compare(workspace, flags)
    assert cause in output and f"Try next: {step}" in output
    _, after = compare(workspace, f"{flags} {before['next_step']}")
    before, after = run_of(before, row), run_of(after, row)
    if before["at_target"]:
        assert after["at_target"]["seconds"] < 0.7 * before["at_target"]["seconds"]
    else:
        assert after["at_end"]["accuracy"] > before["at_end"]["accuracy"] + 0.01


@pytest.mark.slow
def test_among_modes_with_the_same_cause_the_step_is_for_the_fastest(workspace):
    flags = f"{CLUSTER} {FAST} --workers 4 --modes sync,async --link-rate 20mbit --lr 0.1"
    _, report = compare(workspace, flags)
    assert report["next_step"].startswith("--set async:")
    _, report = compare(workspace, f"{flags} {report['next_step']}")
    assert "differ in push-codec (int8 in async) and pull-codec" in report["warnings"][0]


@pytest.mark.slow
def test_a_model_that_is_too_small_stays_on_one_machine(workspace):
    cluster = "--workers 4 --step-time const:100us --link-rate 1gbit --link-latency 1ms"
    output, report = compare(workspace, f"{CLUSTER} --modes sync,async {cluster}")
    assert output.startswith("Stay on one machine") and "too small to distribute" in output
    assert report["next_step"] is None and "Try next" not in output
    alone = run_of(report, "one worker alone")["at_target"]
    assert alone["seconds"] == pytest.approx(alone["gradient_evaluations"] / 64 * 100e-6, rel=0.02)
    assert alone["wire_bytes_up"] == alone["wire_bytes_down"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("values", ["1,4", pytest.param("2,4", marks=pytest.mark.slow)])
def test_one_worker_is_the_only_row_at_1_and_the_unit_of_every_speedup(workspace, values):
    compare(workspace, f"{CLUSTER} --modes sync,async --step-time const:5ms --vary workers={values}")
    rows = sheet(workspace, "sweep.csv")
    assert [row["mode"] for row in rows if row["sweep_value"] == "1"] == ["one worker alone"]
    for row in rows:
        assert float(row["examples_per_s"]) == pytest.approx(float(row["speedup"]) * 64 / 0.005, rel=0.02)


@pytest.mark.slow
def test_one_worker_is_trained_once_for_all_link_rates_and_competes_at_each(workspace):
    flags = (
        f"{CLUSTER} --modes async --workers 4 --lr 0.1 --step-time const:5ms --vary link-rate=10mbit,1gbit"
    )
    _, report = compare(workspace, flags)
    assert [text.split(" is the fastest")[0] for text in report["verdict"][:2]] == [
        "At link-rate=10mbit, one worker",
        "At link-rate=1gbit, async",
    ]
    assert len(list(workspace.path.glob("out/runs/alone-*"))) == 1
    workspace.run(*"windlass report out --vary link-rate --target 0.86 --out again".split())
    assert workspace.json("again/report.json")["verdict"] == report["verdict"]


@pytest.mark.ci
def test_skew_is_measured_for_each_partition_of_a_sweep(workspace):
    flags = f"{CLUSTER} {FAST} --modes fedavg --epochs 0.02 --local-steps 1 --clients 10 --no-baselines"
    _, report = compare(workspace, f"{flags} --vary partition=iid,shards:2,dirichlet:10000")
    assert [mode["is_skewed"] for mode in report["modes"]] == [False, True, False]


@pytest.mark.slow
def test_an_early_target_is_crossed_between_two_close_evaluations(workspace):
    _, report = compare(workspace, "--modes async --workers 1 --model softmax --epochs 2 --target 0.8")
    run = run_of(report, "async")
    crossing = run["at_target"]["gradient_evaluations"]
    examples = [point["gradient_evaluations"] for point in run["curve"]]
    gap = min(n for n in examples if n >= crossing) - max(n for n in examples if n <= crossing)
    assert crossing < 6000 and gap < 0.3 * crossing and not run["target_is_upper_bound"]


@requires("torch")
@pytest.mark.parametrize(
    ("flags", "delay", "largest"), [("--link-rate 50mbit", "0", "network"), ("", "0.1", "wait")]
)
def test_the_parts_of_a_real_run_add_up_to_its_time(workspace, flags, delay, largest):
    python, script = workspace.write(SCRIPT)
    flags += " --modes sync --workers 2 --no-baselines --metric loss --metric-pattern"
    _, report = compare(workspace, flags, r"loss (\S+)", "--", python, "-m", "windlass", script, delay)
    (row,) = sheet(workspace)
    parts = {name: float(row[f"{name}_seconds"]) for name in ("compute", "network", "wait")}
    assert sum(parts.values()) == pytest.approx(float(row["end_seconds"]), rel=0.1)
    assert max("network", "wait", key=parts.get) == largest
    assert [text.split()[0] for text in run_of(report, "sync")["software"]] == ["Python", "torch"]


@pytest.mark.ci
@requires("playwright")
@pytest.mark.skipif(shutil.which("chromium") is None, reason="chromium is not installed")
def test_figures_can_be_saved_and_numbers_keep_their_labels_on_a_phone(workspace):
    compare(workspace, f"{CLUSTER} --modes sync,async {FAST} --seeds 2")
    page = open_browser(workspace)
    page.set_viewport_size({"width": 400, "height": 800})
    page.goto((workspace.path / "out/report.html").as_uri())
    assert layout_problems(page) == []
    unlabeled = """cells => cells.filter(cell => cell.textContent).filter(cell =>
        getComputedStyle(cell, "::before").content.length < 3
        || cell.getBoundingClientRect().right > 400).length"""
    assert page.locator("td").evaluate_all(unlabeled) == 0
    links = page.locator("figure a").all()
    assert len(links) == page.locator("figure").count() > 3
    for link in links:
        file = workspace.path / "out/figures" / link.get_attribute("download")
        assert urllib.parse.unquote(link.get_attribute("href").partition(",")[2]) == file.read_text()
    with page.expect_download() as saving:
        links[0].click()
    assert saving.value.suggested_filename == "accuracy-vs-time.svg"
