"""Tests the dashboard on real runs, in Chromium and with the Prometheus and TensorBoard libraries."""

import csv
import importlib.util
import itertools
import json
import os
import re
import shutil
import signal
import sys
import urllib.error
import urllib.parse

import pytest
from watching import TABS, WIDTHS, Dashboard, children, layout_problems
from workspace import ROOT, TIMEOUT, requires, until

pytestmark = pytest.mark.ci

MARKUP = '<script>alert("x")\\ \'\n<b>'
MARKUP_PATH = f"runs/{urllib.parse.quote(MARKUP, safe='')}"
EXAMPLES_BY_CLIENT = {MARKUP: 60, "north": 120, "south": 180}
TABLE = "--data table --model mlp:2-64-2 --batch-size 20 --workers 3"
FEDERATED = f"{TABLE} --mode fedavg --clients 3 --partition column:owner --fraction 1"
LOSS_ONLY_SCRIPT = """
    import numpy as np, windlass
    run = windlass.join({"w": np.ones(4)}, examples=80, evaluate=lambda a: {"loss": a[0] @ a[0]})
    (w,) = run.arrays()
    for _ in range(20):
        (w,) = run.share([0.9 * w], examples=8, loss=float(w @ w))
    run.finish()
"""

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="finds child processes in /proc")


@pytest.fixture(scope="module")
def dashboard(tmp_path_factory):
    """A dashboard with a CSV data set in `table` and a completed federated run named `done`."""
    with Dashboard(tmp_path_factory.mktemp("dashboard")) as dashboard:
        (dashboard.path / "table").mkdir()
        rows = [
            [i % 7, i % 5, owner, int(i % 7 > 3)]
            for owner, count in EXAMPLES_BY_CLIENT.items()
            for i in range(count)
        ]
        for name in "train", "test":
            with (dashboard.path / f"table/{name}.csv").open("w") as file:
                csv.writer(file).writerows([["x", "y", "owner", "label"], *rows])
        dashboard.start_run("done", f"{FEDERATED} --rounds 12 --keep all --client-holdout 0.25").finish()
        yield dashboard


@pytest.fixture(scope="module")
def shared_page(dashboard):
    if shutil.which("chromium") is None:
        pytest.skip("chromium is not on PATH")
    if importlib.util.find_spec("playwright") is None:
        pytest.skip("not installed: playwright")
    page = dashboard.open_browser()
    page.set_default_timeout(1000 * TIMEOUT)
    return page


@pytest.fixture
def page(shared_page):
    """A browser page. The test fails if the page logs anything or raises an error."""
    errors = []

    def record(error):
        errors.append(str(error))

    shared_page.set_viewport_size({"width": 1300, "height": 1000})
    for event in "console", "pageerror":
        shared_page.on(event, record)
    yield shared_page
    for event in "console", "pageerror":
        shared_page.remove_listener(event, record)
    shared_page.goto("about:blank")
    assert errors == []


@pytest.fixture
def expect(page):
    """Playwright's `expect`, with a timeout that suits a busy machine."""
    from playwright.sync_api import expect

    expect.set_options(timeout=1000 * TIMEOUT)
    return expect


@pytest.fixture
def start_live_run(dashboard, request):
    """Starts a run that trains until the test ends."""

    def start(name, flags):
        run = dashboard.start_run(name, flags)
        request.addfinalizer(run.stop)
        run.until(lambda: dashboard.api(name)["steps"] > 3)
        return run

    return start


@pytest.fixture(scope="module")
def markup_run(dashboard):
    """A failed run whose name, error and first client all consist of HTML."""
    copy = shutil.copytree(dashboard.runs / "done", dashboard.runs / MARKUP)
    summary = json.loads((copy / "summary.json").read_text())
    (copy / "summary.json").write_text(json.dumps(summary | {"completed": False, "reason": MARKUP}))


def assert_updates_live(page, selector, current):
    """Checks that a number on the page catches up with the API without a reload, and never exceeds it."""

    def shown():
        return int(page.locator(selector).first.inner_text().replace(",", ""))

    loaded = shown()
    newer = until(lambda: (value := current()) > loaded and value)
    until(lambda: shown() >= newer)
    assert shown() <= current()


@linux_only
def test_every_page_updates_live_and_survives_a_crash_of_server_0(dashboard, page, expect, start_live_run):
    run = start_live_run("live", f"{FEDERATED} --rounds 9999 --link-rate 200kbit --checkpoint-every 1s")
    steps = '.tiles div:has(span:text-is("steps")) b'
    for path, selector, field in [
        ("/", '#runs tr:has(a:text-is("live")) td:nth-last-child(3)', lambda run: run["steps"]),
        ("runs/live/workers", "#workers td:nth-child(3)", lambda run: run["workers"][0]["clock"]),
        ("runs/live/servers", "#shards td:nth-child(5)", lambda run: run["shards"][0]["version"]),
        ("runs/live/rounds", "#cohorts td", lambda run: run["rounds"][-1]["round"]),
        ("runs/live/network", steps, lambda run: run["steps"]),
        ("runs/live", steps, lambda run: run["steps"]),
    ]:
        page.goto(path)
        assert_updates_live(page, selector, lambda field=field: field(dashboard.api("live")))
    expect(page.locator("#events")).to_contain_text("saved checkpoint")
    page.locator("#loss button").press("Enter")
    os.kill(children(run, "--plan")[0], signal.SIGKILL)
    expect(page.locator("#events")).to_contain_text("resumed from a checkpoint")
    expect(page.locator(".tiles")).to_contain_text("training")
    assert_updates_live(page, steps, lambda: dashboard.api("live")["steps"])
    # The updates preserved the focus and the hidden series.
    expect(page.locator("#loss button")).to_be_focused()
    expect(page.locator("#loss .wide g[data-of]")).to_be_hidden()


@pytest.fixture(scope="module")
def recovered(dashboard):
    """The terminal output of a run that lost a server, was killed, was interrupted, and then completed."""
    flags = f"{FEDERATED} --rounds 9999 --servers 2 --step-time const:5ms --checkpoint-every 10steps"

    def after_checkpoint(run):
        saved = len(dashboard.events("checkpoint", "runs/recovered"))
        run.until(lambda: len(dashboard.events("checkpoint", "runs/recovered")) > saved)
        steps = dashboard.api("recovered")["steps"]
        run.until(lambda: dashboard.api("recovered")["steps"] > steps + 1)

    run = dashboard.start_run("recovered", flags)
    run.until((dashboard.runs / "recovered/events.jsonl").exists)
    after_checkpoint(run)
    os.kill(
        next(pid for pid in children(run, "windlass-ps") if pid not in children(run, "--plan")),
        signal.SIGKILL,
    )
    run.until(lambda: dashboard.events("restored", "runs/recovered"))
    after_checkpoint(run)
    for pid in [run.pid, *children(run)]:
        os.kill(pid, signal.SIGKILL)
    run.finish(None)
    until(lambda: not dashboard.api("recovered")["is_live"])
    resume = "windlass train --quiet --resume runs/recovered".split()
    run = dashboard.start(*resume)
    after_checkpoint(run)
    top = dashboard.run("windlass", "top", "runs/recovered", "--once").stdout
    assert "trained for" in top and "last evaluation: accuracy" in top
    run.send_signal(signal.SIGINT)
    run.finish(130)
    until(lambda: dashboard.api("recovered")["phase"] == "interrupted")
    return dashboard.run(*resume, "--rounds", dashboard.summary("runs/recovered")["rounds"] + 3).stdout


@pytest.mark.slow
@linux_only
@requires("tensorboard", "prometheus_client")
def test_every_view_of_a_recovered_run_has_the_same_totals(dashboard, recovered):
    from prometheus_client.parser import text_string_to_metric_families
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    summary, run = dashboard.summary("runs/recovered"), dashboard.api("recovered")
    traffic = summary["wire_bytes_up"] + summary["wire_bytes_down"]
    expected = pytest.approx([summary["examples"], traffic, summary["seconds"], summary["test_accuracy"]])
    for text in (
        f"{summary['examples']:,} (",
        f"{summary['seconds']:.1f} s",
        f"{summary['test_accuracy']:.2%}",
    ):
        assert text in recovered
    shown = re.search(r"traffic +([\d.]+) (\w+) up, ([\d.]+) (\w+) down", recovered).groups()
    for way, number, unit in zip(("up", "down"), shown[::2], shown[1::2], strict=True):
        size = {"B": 1, "kB": 1e3, "MB": 1e6, "GB": 1e9}[unit]
        assert float(number) == pytest.approx(summary[f"wire_bytes_{way}"] / size, abs=0.051)
    assert [
        run["examples"],
        run["wire_up"] + run["wire_down"],
        run["seconds"],
        run["evaluations"][-1]["accuracy"],
    ] == expected

    dashboard.run(*"windlass report runs/recovered --out report".split())
    end = dashboard.json("report/report.json")["modes"][0]["runs"][0]["at_end"]
    assert [
        end["gradient_evaluations"],
        end["wire_bytes_up"] + end["wire_bytes_down"],
        end["seconds"],
        end["accuracy"],
    ] == expected

    samples = [
        s
        for family in text_string_to_metric_families(dashboard.get("metrics").decode())
        for s in family.samples
    ]
    value = {s.name.removeprefix("windlass_"): s.value for s in samples if s.labels["run"] == "recovered"}
    sent = value["wire_up_bytes_total"] + value["wire_down_bytes_total"]
    assert [
        value["examples_total"],
        sent,
        value["training_seconds"],
        value["test_accuracy_ratio"],
    ] == expected

    events = EventAccumulator(str(dashboard.runs / "recovered")).Reload()
    series = [events.Scalars(name) for name in ("run/traffic_bytes", "run/seconds", "test/accuracy")]
    assert [series[0][-1].step, *(points[-1].value for points in series)] == expected
    for points in series:
        assert [point.step for point in points] == sorted(point.step for point in points)

    for axis in "examples", "wire_bytes", "at_s":
        assert [point[axis] for point in run["curve"]] == sorted(point[axis] for point in run["curve"])
    assert run["curve"][-1]["wire_bytes"] == pytest.approx(traffic, rel=0.1)
    assert [client["used"] for client in run["clients"]] == [summary["rounds"]] * 3
    # The clock has run for each round of each launch, and for nothing else.
    lines = [json.loads(line) for line in (dashboard.runs / "recovered/events.jsonl").open()]
    rounds = [line for line in lines if line["event"] in ("opened", "closed")]
    closed = [b["at_us"] - a["at_us"] for a, b in itertools.pairwise(rounds) if b["event"] == "closed"]
    assert summary["seconds"] == pytest.approx(sum(closed) / 1e6, rel=0.15)


@linux_only
def test_the_pages_tell_what_happened_also_behind_a_proxy(dashboard, recovered, page, expect):
    flags = f"{TABLE} --drop-column owner"
    dashboard.start_run("target", f"{flags} --epochs 9999 --target 0.5").finish()
    dashboard.run(*f"windlass compare {flags} --modes sync --no-baselines --out runs/modes".split())
    page.goto(dashboard.serve_behind_proxy("/team/windlass"))
    expect(page.locator("#link")).to_have_text("live")
    page.get_by_role("link", name="recovered", exact=True).click()
    for text in (
        "server 1",
        "the whole run was killed",
        "the run was interrupted",
        "resumed from a checkpoint",
    ):
        expect(page.locator("#events")).to_contain_text(text)
    expect(page.locator("#events")).not_to_contain_text("server 0 was interrupted")
    for tab in "Workers", "Rounds", "Overview":
        page.get_by_role("link", name=tab, exact=True).click()
        expect(page.locator("#link")).to_have_text("live")
        for link in page.locator("a[href*='/models/'], a[download]").evaluate_all(
            "all => all.map(a => a.href)"
        )[:1]:
            assert page.request.get(link).ok
    for name, text in ("target", "the target accuracy is reached"), ("modes:sync-0.1-1", "worker 0"):
        page.get_by_role("link", name="All runs").click()
        page.get_by_role("link", name=name, exact=True).click()
        expect(page.locator("#events")).to_contain_text(text)
        expect(page.locator("#events")).not_to_contain_text("failure")
        expect(page.locator(".tiles")).to_contain_text("done")


@pytest.mark.slow
@linux_only
def test_a_straggler_is_identified_and_pushes_are_traced_to_the_standby(
    dashboard, page, expect, start_live_run
):
    slow = "--step-time const:100ms --slow-workers 1 --slow-factor 4"
    run = start_live_run("slow", f"{TABLE} --drop-column owner --epochs 9999 --replicas 1 {slow}")
    run.until(lambda: all(worker["times"]["pushes"] > 8 for worker in dashboard.api("slow")["workers"]))
    slowest, *others = sorted(dashboard.api("slow")["workers"], key=lambda worker: worker["idle_share"])
    # A busy machine can only lengthen a step. The last step may be counted before its time is.
    assert slowest["times"]["compute_s"] / slowest["times"]["pushes"] > 0.3
    assert all(worker["idle_share"] > 0.5 for worker in others)
    page.goto("runs/slow/workers")
    first_row = page.locator("#timeline .wide text", has_text="worker").first
    expect(first_row).to_have_text(f"worker {slowest['worker']}")

    dashboard.run("windlass", "dashboard", "runs/slow", "--trace", "trace.json")
    events = json.loads((dashboard.path / "trace.json").read_text())["traceEvents"]
    tracks = {e["tid"]: e["args"]["name"] for e in events if e["name"] == "thread_name"}
    spans = {(e["tid"], e["ts"]): e for e in events if e["ph"] == "X"}
    starts, ends = ([spans[e["tid"], e["ts"]] for e in events if e["ph"] == phase] for phase in "sf")
    arrows = list(zip(starts, ends, strict=True))
    assert all(a["ts"] < b["ts"] and a["args"]["step"] == b["args"]["step"] for a, b in arrows)
    edges = {(tracks[a["tid"]], tracks[b["tid"]]) for a, b in arrows}
    assert {("worker 2", "shard 1"), ("shard 1", "standby 1")} <= edges

    (stopped,) = children(run, "worker-1.pem")
    os.kill(stopped, signal.SIGSTOP)
    try:
        page.goto("runs/slow/network")
        expect(page.locator("#nodes")).to_contain_text("waiting for worker 1")
        expect(page.locator("#nodes")).to_contain_text("blocking 2 workers")
    finally:
        os.kill(stopped, signal.SIGCONT)


def test_charts_are_inspected_with_keys_and_zoomed_by_dragging(dashboard, page, expect):
    page.goto("runs/done?over=examples")
    page.locator("#accuracy [data-readouts]").press("End")
    last = dashboard.api("done")["evaluations"][-1]
    expect(page.locator("#readout")).to_have_text(f"done: {100 * last['accuracy']:.5g} at {last['examples']}")
    plot = page.locator("#accuracy .wide .plot")
    box = plot.bounding_box()
    page.mouse.move(box["x"] + box["width"] / 4, box["y"] + 50)
    page.mouse.down()
    page.mouse.move(box["x"] + box["width"] / 2, box["y"] + 50)
    page.mouse.up()
    page.wait_for_url("**from=**")
    assert float(plot.get_attribute("data-low")) / last["examples"] == pytest.approx(0.25, abs=0.01)
    page.keyboard.press("Escape")
    expect(plot).to_have_attribute("data-low", "0")


def test_two_dashboards_with_tokens_work_in_one_browser(dashboard, page):
    urls = [dashboard.serve("--token", token) for token in ("first", "second")]
    page.context.add_cookies([{"name": "city", "value": "Malmö", "url": urls[0]}])
    assert [page.goto(url).status for url in urls] == [200, 200]
    assert [page.goto(url.split("?")[0]).status for url in urls] == [200, 200]


def test_user_text_is_escaped_and_no_labels_overlap(page, expect, markup_run):
    for path in ["/", *(MARKUP_PATH + tab for tab in TABS)]:
        page.goto(path)
        for selector in ["#runs"] if path == "/" else ["h1", ".warning"]:
            expect(page.locator(selector)).to_contain_text(MARKUP)
        expect(page.locator("script")).to_have_count(1)
        for width in WIDTHS:
            page.set_viewport_size({"width": width, "height": 1000})
            assert layout_problems(page) == [], (path, width)
    expect(page.locator("#clients")).to_contain_text(MARKUP)
    expect(page.locator("#cohorts")).to_contain_text(MARKUP)


@requires("prometheus_client")
def test_user_text_is_escaped_in_metrics_and_traces(dashboard, markup_run):
    from prometheus_client.parser import text_string_to_metric_families

    families = list(text_string_to_metric_families(dashboard.get("metrics").decode()))
    assert all("Healthy: " in family.documentation for family in families)
    samples = [sample for family in families for sample in family.samples if sample.labels["run"] == MARKUP]
    assert [sample.value for sample in samples if sample.labels.get("client") == MARKUP] == [12]
    assert MARKUP in [sample.labels.get("error") for sample in samples]
    trace = json.loads(dashboard.get(f"{MARKUP_PATH}/trace.json"))
    assert (trace["otherData"]["run"], trace["otherData"]["error"]) == (MARKUP, MARKUP)
    assert MARKUP in [event.get("args", {}).get("client") for event in trace["traceEvents"]]


def test_rounds_have_weights_timings_and_downloadable_models(dashboard):
    run = dashboard.api("done")
    counts = [(r["used"], r["client_times"]["pushes"], r["server_times"]["pushes"]) for r in run["rounds"]]
    assert counts == [(3, 3, 3)] * 12
    weights = {run["clients"][m["client"]]["name"]: m["weight"] for m in run["rounds"][5]["cohort"]}
    assert weights == {name: count / 360 for name, count in EXAMPLES_BY_CLIENT.items()}
    assert [sum(client["class_counts"]) for client in run["clients"]] == [45, 90, 135]
    assert sum(model["file"].startswith("round-") for model in run["models"]) == 13
    dashboard.start_run("five", f"{FEDERATED} --rounds 5 --client-holdout 0.25").finish()
    downloaded = dashboard.get("runs/done/models/round-000005.safetensors")
    assert downloaded == (dashboard.runs / "five/model.safetensors").read_bytes()


def test_late_and_lost_clients_match_the_summary(dashboard):
    flags = f"{TABLE} --drop-column owner --mode fedavg --clients 9 --cohort 3 --ask 6 --quorum 1"
    dashboard.start_run("late", f"{flags} --client-dropout 0.2 --rounds 30").finish()
    run, summary = dashboard.api("late"), dashboard.summary("runs/late")
    expected = [(c["aggregated"], c["late"], c["dropped"]) for c in summary["client_tallies"]]
    assert [(c["used"], c["late"], c["dropped"]) for c in run["clients"]] == expected
    outcomes = [member["outcome"] for round_ in run["rounds"] for member in round_["cohort"]]
    assert outcomes.count("late") == summary["pushes_late"]
    assert outcomes.count("lost") == 6 * 30 - summary["pushes"]


def test_a_script_that_reports_only_a_loss_shows_no_accuracy_or_learning_rate(dashboard):
    dashboard.start_run("script", "--workers 2", *dashboard.write(LOSS_ONLY_SCRIPT)).finish()
    body = dashboard.get("runs/script").decode().split("<body>")[1]
    text = re.sub("<[^>]*>", " ", body).lower()
    assert "test loss" in text and "custom model" in text
    assert [word for word in ("accuracy", "perplexity", "learning rate", "nan") if word in text] == []
    assert 'windlass_test_accuracy_ratio{run="script"}' not in dashboard.get("metrics").decode()


@requires("tensorboard")
def test_tensorboard_reads_new_runs_and_exported_runs_of_the_first_release(dashboard):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(dashboard.runs / "done")).Reload()
    accuracy = dashboard.api("done")["evaluations"][-1]["accuracy"]
    assert events.Scalars("test/accuracy")[-1].value == pytest.approx(accuracy, abs=1e-6)
    assert events.PluginTagToContent("hparams")
    released = min((ROOT / "tests/released/efa2f69").rglob("events.jsonl")).parent
    shutil.copytree(released, dashboard.runs / "old")
    dashboard.run("windlass", "dashboard", "--export")
    assert EventAccumulator(str(dashboard.runs / "old")).Reload().Scalars("train/loss")
    assert dashboard.api("old")["steps"] == dashboard.summary("runs/old")["steps"]
    for tab in TABS:
        assert b"<h1>old</h1>" in dashboard.get(f"runs/old{tab}")


@pytest.mark.parametrize(
    ("path", "headers", "status"),
    [
        ("", {"Host": "elsewhere.example"}, 403),
        ("runs/..%2Fruns%2Fdone", {}, 404),
        ("runs/done/models/..%2Fplan.toml", {}, 404),
    ],
)
def test_foreign_hosts_and_unlisted_files_are_rejected(dashboard, path, headers, status):
    with pytest.raises(urllib.error.HTTPError, match=str(status)):
        dashboard.get(path, **headers)
