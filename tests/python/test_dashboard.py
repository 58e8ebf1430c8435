"""Looks at real runs in Chromium, and reads them with the libraries of Prometheus and TensorBoard."""

import csv
import json
import os
import shutil
import signal
import unittest
import urllib.error
import urllib.parse
from pathlib import Path

from playwright.sync_api import expect
from prometheus_client.parser import text_string_to_metric_families
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from watching import TABS, WIDTHS, Site, children, misplaced, until

MARKUP = '<script>alert("x")\\ \'\n<b>'
# The number of examples of each client.
OWNERS = {MARKUP: 60, "north": 120, "south": 180}
TABLE = "--data table --model mlp:2-64-2 --batch 20 --workers 3"
FEDERATED = f"{TABLE} --mode fedavg --clients 3 --partition column:owner --fraction 1"


class Dashboard(unittest.TestCase):
    """All tests share a dashboard and a browser."""

    @classmethod
    def setUpClass(cls):
        cls.site = cls.enterClassContext(Site())
        cls.runs = cls.site.folder / "runs"
        (cls.site.folder / "table").mkdir()
        rows = [
            [i % 7, i % 5, owner, int(i % 7 > 3)] for owner, count in OWNERS.items() for i in range(count)
        ]
        for name in "train", "test":
            with (cls.site.folder / f"table/{name}.csv").open("w") as file:
                csv.writer(file).writerows([["x", "y", "owner", "label"], *rows])
        cls.page, cls.errors = cls.site.browser(), []
        cls.page.on("console", lambda message: cls.errors.append(message.text))
        cls.page.on("pageerror", lambda error: cls.errors.append(str(error)))
        expect.set_options(timeout=30_000)
        assert cls.site.train("done", f"{FEDERATED} --rounds 12 --keep all --client-holdout 0.25").wait() == 0

    def tearDown(self):
        errors, self.errors[:] = list(self.errors), []
        self.assertEqual(errors, [])

    def live(self, name, flags):
        run = self.site.train(name, flags)
        self.addCleanup(run.wait)
        self.addCleanup(run.terminate)
        until(lambda: self.site.api(name)["steps"] > 3)
        return run

    def assert_follows(self, selector, known):
        """The page shows within a second what the API knows, and never more."""

        def shown():
            return int(self.page.locator(selector).first.inner_text().replace(",", ""))

        loaded = shown()
        newer = until(lambda: (now := known()) > loaded and now)
        until(lambda: shown() >= newer, seconds=1)
        self.assertLessEqual(shown(), known())

    def test_each_page_follows_a_run_also_after_server_0_was_killed(self):
        run = self.live("live", f"{FEDERATED} --rounds 9999 --link-rate 200kbit --checkpoint-every 1s")
        steps = '.tiles div:has(span:text-is("steps")) b'
        for path, selector, number in [
            ("/", '#runs tr:has(a:text-is("live")) td:nth-child(8)', lambda run: run["steps"]),
            ("runs/live/workers", "#workers td:nth-child(3)", lambda run: run["workers"][0]["clock"]),
            ("runs/live/servers", "#shards td:nth-child(5)", lambda run: run["shards"][0]["version"]),
            ("runs/live/rounds", "#cohorts td", lambda run: run["rounds"][-1]["round"]),
            ("runs/live/network", steps, lambda run: run["steps"]),
            ("runs/live", steps, lambda run: run["steps"]),
        ]:
            with self.subTest(path):
                self.page.goto(path)
                self.assert_follows(selector, lambda number=number: number(self.site.api("live")))
        self.page.locator("#loss button").press("Enter")
        os.kill(children(run, "--plan")[0], signal.SIGKILL)
        expect(self.page.locator("#events")).to_contain_text("goes on from a checkpoint")
        expect(self.page.locator(".tiles")).to_contain_text("training")
        self.assert_follows(steps, lambda: self.site.api("live")["steps"])
        # What the reader has chosen has outlived all changes.
        expect(self.page.locator("#loss button")).to_be_focused()
        expect(self.page.locator("#loss .wide g[data-of]")).to_be_hidden()

    def test_a_straggler_is_named_and_a_push_is_followed_to_the_standby(self):
        slow = "--step-time const:40ms --slow-workers 1 --slow-factor 4"
        run = self.live("slow", f"{TABLE} --drop-column owner --passes 9999 --replicas 1 {slow}")
        until(lambda: all(worker["times"]["pushes"] > 8 for worker in self.site.api("slow")["workers"]))
        slowest, *others = sorted(self.site.api("slow")["workers"], key=lambda worker: worker["idle_share"])
        self.assertAlmostEqual(slowest["times"]["compute_s"] / slowest["times"]["pushes"], 0.16, delta=0.04)
        self.assertAlmostEqual(others[0]["idle_share"], 0.75, delta=0.15)
        self.page.goto("runs/slow/workers")
        expect(self.page.locator("#timeline .wide text", has_text="worker").first).to_have_text(
            f"worker {slowest['worker']}"
        )

        self.assertEqual(self.site.start("dashboard", "runs/slow", "--trace", "trace.json").wait(), 0)
        events = json.loads((self.site.folder / "trace.json").read_text())["traceEvents"]
        tracks = {e["tid"]: e["args"]["name"] for e in events if e["name"] == "thread_name"}
        spans = {(e["tid"], e["ts"]): e for e in events if e["ph"] == "X"}
        starts, ends = ([spans[e["tid"], e["ts"]] for e in events if e["ph"] == phase] for phase in "sf")
        arrows = list(zip(starts, ends, strict=True))
        self.assertTrue(all(a["ts"] < b["ts"] and a["args"]["step"] == b["args"]["step"] for a, b in arrows))
        ways = {(tracks[a["tid"]], tracks[b["tid"]]) for a, b in arrows}
        self.assertLessEqual({("worker 2", "shard 1"), ("shard 1", "standby 1")}, ways)

        (stopped,) = children(run, "worker-1.pem")
        os.kill(stopped, signal.SIGSTOP)
        self.addCleanup(os.kill, stopped, signal.SIGCONT)
        self.page.goto("runs/slow/network")
        expect(self.page.locator("#nodes")).to_contain_text("waits for worker 1")
        expect(self.page.locator("#nodes")).to_contain_text("holds up 2 workers")

    def test_curves_are_read_by_keys_and_narrowed_by_dragging(self):
        self.page.goto("runs/done?over=examples")
        self.page.locator("#accuracy [data-readouts]").press("End")
        last = self.site.api("done")["evaluations"][-1]
        expect(self.page.locator("#readout")).to_have_text(
            f"done: {100 * last['accuracy']:.5g} at {last['examples']}"
        )
        plot = self.page.locator("#accuracy .wide .plot")
        box = plot.bounding_box()
        self.page.mouse.move(box["x"] + box["width"] / 4, box["y"] + 50)
        self.page.mouse.down()
        self.page.mouse.move(box["x"] + box["width"] / 2, box["y"] + 50)
        self.page.mouse.up()
        self.page.wait_for_url("**from=**")
        self.assertAlmostEqual(float(plot.get_attribute("data-low")) / last["examples"], 0.25, delta=0.01)
        self.page.keyboard.press("Escape")
        expect(plot).to_have_attribute("data-low", "0")

    def test_rounds_have_their_weights_times_and_models(self):
        run = self.site.api("done")
        self.assertEqual(
            [(r["used"], r["client_times"]["pushes"], r["server_times"]["pushes"]) for r in run["rounds"]],
            [(3, 3, 3)] * 12,
        )
        weights = {run["clients"][m["client"]]["name"]: m["weight"] for m in run["rounds"][5]["cohort"]}
        self.assertEqual(weights, {name: count / 360 for name, count in OWNERS.items()})
        self.assertEqual([sum(client["class_counts"]) for client in run["clients"]], [45, 90, 135])
        self.assertEqual(sum(model["file"].startswith("round-") for model in run["models"]), 13)
        self.assertEqual(self.site.train("five", f"{FEDERATED} --rounds 5 --client-holdout 0.25").wait(), 0)
        self.assertEqual(
            self.site.get("runs/done/models/round-000005.safetensors"),
            (self.runs / "five/model.safetensors").read_bytes(),
        )

    def test_late_and_lost_clients_are_those_of_the_summary(self):
        flags = f"{TABLE} --drop-column owner --mode fedavg --clients 9 --cohort 3 --ask 6 --quorum 1"
        self.assertEqual(self.site.train("late", f"{flags} --dropout 0.2 --rounds 30").wait(), 0)
        run, summary = self.site.api("late"), json.loads((self.runs / "late/summary.json").read_text())
        counted = [(c["aggregated"], c["late"], c["dropped"]) for c in summary["client_tallies"]]
        self.assertEqual([(c["used"], c["late"], c["dropped"]) for c in run["clients"]], counted)
        outcomes = [member["outcome"] for one in run["rounds"] for member in one["cohort"]]
        self.assertEqual(outcomes.count("late"), summary["pushes_late"])
        self.assertEqual(outcomes.count("lost"), 6 * 30 - summary["pushes"])

    def test_texts_of_users_stay_text_and_nothing_overlaps(self):
        copy = shutil.copytree(self.runs / "done", self.runs / MARKUP)
        summary = json.loads((copy / "summary.json").read_text())
        (copy / "summary.json").write_text(json.dumps(summary | {"completed": False, "reason": MARKUP}))
        path = f"runs/{urllib.parse.quote(MARKUP, safe='')}"
        for address in ["/", *(path + tab for tab in TABS)]:
            self.page.goto(address)
            for place in ["#runs"] if address == "/" else ["h1", ".warning"]:
                expect(self.page.locator(place)).to_contain_text(MARKUP)
            expect(self.page.locator("script")).to_have_count(1)
            for width in WIDTHS:
                self.page.set_viewport_size({"width": width, "height": 1000})
                self.assertEqual(misplaced(self.page), [], (address, width))
        expect(self.page.locator("#clients")).to_contain_text(MARKUP)
        expect(self.page.locator("#cohorts")).to_contain_text(MARKUP)
        families = list(text_string_to_metric_families(self.site.get("metrics").decode()))
        self.assertTrue(all("Healthy: " in family.documentation for family in families))
        samples = [
            sample for family in families for sample in family.samples if sample.labels["run"] == MARKUP
        ]
        self.assertEqual([s.value for s in samples if s.labels.get("client") == MARKUP], [12])
        self.assertIn(MARKUP, [sample.labels.get("error") for sample in samples])
        trace = json.loads(self.site.get(f"{path}/trace.json"))
        self.assertEqual((trace["otherData"]["run"], trace["otherData"]["error"]), (MARKUP, MARKUP))
        self.assertIn(MARKUP, [event.get("args", {}).get("client") for event in trace["traceEvents"]])

    def test_tensorboard_reads_new_runs_and_released_ones(self):
        read = EventAccumulator(str(self.runs / "done")).Reload()
        self.assertAlmostEqual(
            read.Scalars("test/accuracy")[-1].value, self.site.api("done")["evaluations"][-1]["accuracy"], 6
        )
        self.assertTrue(read.PluginTagToContent("hparams"))
        released = min((Path(__file__).parents[1] / "released").rglob("events.jsonl")).parent
        shutil.copytree(released, self.runs / "old")
        self.assertEqual(self.site.start("dashboard", "--export").wait(), 0)
        self.assertTrue(EventAccumulator(str(self.runs / "old")).Reload().Scalars("train/loss"))
        self.assertEqual(
            self.site.api("old")["steps"], json.loads((released / "summary.json").read_text())["steps"]
        )
        for tab in TABS:
            self.assertTrue(self.page.goto(f"runs/old{tab}").ok)

    def test_nothing_else_is_served(self):
        for path, headers, code in [
            ("", {"Host": "elsewhere.example"}, 403),
            ("runs/..%2Fruns%2Fdone", {}, 404),
            ("runs/done/models/..%2Fplan.toml", {}, 404),
        ]:
            with self.assertRaisesRegex(urllib.error.HTTPError, str(code)):
                self.site.get(path, **headers)


if __name__ == "__main__":
    unittest.main()
