"""Runs small scripts under `windlass train`, and looks how they end."""

import contextlib
import io
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
import unittest
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

import windlass

# Least squares, for as many steps as the rank says.
SQUARES = """
import sys, numpy as np, windlass
x = np.random.default_rng(0).normal(size=(600, 4))
x, y = windlass.shard(x, x @ np.arange(4.0))
run = windlass.join({"w": np.zeros(4), "b": np.zeros(())})
w, b = run.arrays()
steps = [60, 20, 40][windlass.rank()]
for step in range(steps):
    i = np.random.default_rng(step).integers(0, len(x), 16)
    error = x[i] @ w + b - y[i]
    w, b = run.share([w - 0.1 * x[i].T @ error / 16, b - 0.1 * error.mean()], examples=16)
w, b = run.finish()
print("result", w.tobytes().hex(), float(abs(w - np.arange(4.0)).max()))
"""


# Adds 1 in each of seven steps. Each worker begins with values of its own.
COUNTING = """
import sys, numpy as np, windlass
w = np.full(2, 100.0 * windlass.rank())
run = windlass.join({"w": w})
for step in range(7):
    (w,) = run.share([w + 1], examples=1)
"""


class Scripts(unittest.TestCase):
    """Each test has a folder of its own."""

    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)

    def train(self, script, *flags, fails=False):
        """What the launcher and worker 0 write, and how it ended."""
        (self.folder / "script.py").write_text(textwrap.dedent(script))
        command = ["windlass", "train", "--run-dir", "run", *flags, "--", sys.executable, "script.py"]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, timeout=60)
        self.assertEqual(done.returncode != 0, fails, done.stderr + done.stdout)
        return done

    def log(self, worker):
        return (self.folder / f"run/logs/worker-{worker}.log").read_text()

    def test_workers_with_unequal_parts_end_with_one_result(self):
        # Long enough for batchsync, which leaves out those who are late.
        script = SQUARES.replace("[60, 20, 40]", "[180, 60, 120]")
        for mode in ["sync", "async", "ssp", "softsync", "batchsync"]:
            with self.subTest(mode=mode):
                self.train(script, "--workers", "3", "--mode", mode)
                results = [re.search(r"^result (\S+) (\S+)$", self.log(w), re.MULTILINE) for w in range(3)]
                self.assertEqual(len({result[1] for result in results}), 1)
                self.assertLess(float(results[0][2]), 0.5)
                for file in (self.folder / "run").rglob("*"):
                    file.is_file() and file.unlink()

    def test_sync_repeats_its_bytes(self):
        first = self.train(SQUARES, "--workers", "2")
        os.rename(self.folder / "run", self.folder / "before")
        second = self.train(SQUARES, "--workers", "2")
        self.assertEqual(*(re.search(r"result \S+", done.stdout)[0] for done in (first, second)))
        models = [self.folder / run / "model.safetensors" for run in ("before", "run")]
        self.assertEqual(*(model.read_bytes() for model in models))

    def test_a_script_that_raises_ends_the_run(self):
        script = SQUARES.replace(
            "    error =",
            "    import time\n"
            "    if windlass.rank() == 1 and step == 5: raise ValueError(f'no luck at {time.time()}')\n"
            "    error =",
        )
        done = self.train(script, "--workers", "2", fails=True)
        raised = re.search(r"ValueError: no luck at (\S+)", done.stderr)
        self.assertLess(time.time() - float(raised[1]), 5)

    def counted(self):
        return load_file(self.folder / "run/model.safetensors")["w"][0]

    def test_values_of_a_script_give_way_to_those_of_the_run(self):
        self.train(COUNTING, "--workers", "2", "--every", "5", "--optimizer", "sgd", "--rate", "1")
        # In the last round worker 0 has made two steps, and worker 1, which dropped its first, one.
        self.assertAlmostEqual(self.counted(), 5 + 5 / 3, 5)
        (self.folder / "run").rename(self.folder / "first")
        self.train(COUNTING, "--workers", "1", "--from", "first", "--step-time", "const:100ms")
        self.assertAlmostEqual(self.counted(), 5 + 5 / 3 + 6, 5)
        self.assertGreater(json.loads((self.folder / "run/summary.json").read_text())["training_s"], 0.4)

    def test_an_exit_code_or_a_second_join_fails_the_run(self):
        for line, sentence in [
            ("    if windlass.rank(): sys.exit(1)", "sys.exit(1)"),
            ("    if windlass.rank(): raise SystemExit(1)", "worker 1 ended with exit code 1"),
            ("windlass.join({'w': w})", "a script joins once"),
        ]:
            shutil.rmtree(self.folder / "run", ignore_errors=True)
            self.assertIn(sentence, self.train(COUNTING + line, "--workers", "2", fails=True).stderr)

    def test_a_process_of_its_own_evaluates(self):
        script = SQUARES.replace(
            "(())}",
            "(())}, evaluate=lambda a: {'accuracy': 1 - abs(a[0] - np.arange(4.0)).max() / 3, 'norm': 1}",
        )
        script = script.replace("    error =", "    windlass.log(step=step)\n    error =")
        self.train(script, "--workers", "2", "--evaluate-every", "160")
        summary = json.loads((self.folder / "run/summary.json").read_text())
        accuracies = [evaluation["accuracy"] for evaluation in summary["evaluations"]]
        self.assertEqual(accuracies[0], 0)
        self.assertGreater(summary["test_accuracy"], 0.9)
        self.assertGreater(len(accuracies), 4)
        self.assertEqual(summary["evaluations"][-1]["metrics"], {"norm": 1})
        self.assertIn('"metrics":{"step":19.0}', (self.folder / "run/events.jsonl").read_text())
        shutil.rmtree(self.folder / "run")
        done = self.train(script.replace("1 - abs", "no + abs"), "--workers", "2")
        self.assertIn("name 'no' is not defined", done.stderr)

    def test_who_trains_by_itself_waits_for_nobody_long(self):
        # Worker 1 takes four times as long for a step, is killed, and comes back two seconds later.
        script = """
        import os, pathlib, signal, time, numpy as np, windlass
        killed, is_slow = pathlib.Path("killed"), windlass.rank() == 1
        if is_slow and killed.exists(): time.sleep(2)
        run = windlass.join({"w": np.zeros(1000)})
        w, longest, end = run.arrays()[0], 0, time.monotonic() + 9
        while time.monotonic() < end and not run.is_over:
            time.sleep(0.2 if is_slow else 0.05)
            if is_slow and run.step == 2 and not killed.exists():
                killed.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            began = time.monotonic()
            (w,) = run.share([w + 0.001], examples=8)
            longest = max(longest, time.monotonic() - began)
        print("longest", longest, flush=True)
        run.finish([w])
        """
        done = self.train(script, "--workers", "2", "--mode", "diloco", "--every", "1s")
        self.assertLess(float(re.search(r"longest (\S+)", done.stdout)[1]), 1)
        events = [json.loads(line) for line in (self.folder / "run/events.jsonl").read_text().splitlines()]
        by_second = [e for e in events if e["event"] == "applied" and e["worker"] == 1]
        self.assertGreater(len({push["incarnation"] for push in by_second}), 1)

    def test_the_result_is_that_of_the_servers_in_any_codec(self):
        for codec in ["int8", "topk:5%"]:
            shutil.rmtree(self.folder / "run", ignore_errors=True)
            self.train(SQUARES, "--workers", "2", "--pull-codec", codec)
            kept = load_file(self.folder / "run/model.safetensors")["w"]
            self.assertEqual(self.log(1).split()[1], kept.astype(float).tobytes().hex(), codec)

    def test_modes_are_compared(self):
        (self.folder / "script.py").write_text(
            SQUARES.replace("(())}", "(())}, evaluate=lambda a: 1 - abs(a[0] - np.arange(4.0)).max() / 3")
        )
        command = ["windlass", "compare", "--modes", "sync,async", "--workers", "2", "--target", "0.5"]
        for again in ["", " (run before)"]:
            done = subprocess.run(
                [*command, "--", sys.executable, "script.py"],
                cwd=self.folder,
                capture_output=True,
                text=True,
                timeout=60,
            )
            self.assertEqual(done.returncode, 0, done.stderr)
            self.assertRegex(
                done.stderr, rf"run 2 of 3: async, seed 1: .*50.00 % after \d+ s{re.escape(again)}\n"
            )
            self.assertRegex(done.stderr, "run 3 of 3: one worker alone, seed 1: .*50.00 % after")
        self.assertTrue((self.folder / "runs/compare-script/report.html").exists())

    def test_a_script_that_is_killed_starts_again(self):
        script = SQUARES.replace(
            "    error =",
            "    import os, pathlib\n"
            "    if windlass.rank() == 1 and step == 5 and not pathlib.Path('killed').exists():\n"
            f"        pathlib.Path('killed').touch(); os.kill(os.getpid(), {int(signal.SIGKILL)})\n"
            "    error =",
        )
        done = self.train(script, "--workers", "2")
        self.assertIn("it is restarted", done.stderr)
        self.assertEqual(self.log(0).split()[1], self.log(1).split()[1])

    def test_workers_with_other_variables_are_refused(self):
        script = SQUARES.replace('"b":', '"b" if windlass.rank() else "c":')
        done = self.train(script, "--workers", "2", fails=True)
        self.assertIn("the run trains c of shape [], and this worker b of shape []", done.stderr)

    def test_a_script_that_does_not_join_is_told_how(self):
        done = self.train("print('done')", fails=True)
        self.assertIn("windlass.join", done.stderr)
        done = self.train("import sys; sys.exit(3)", fails=True)
        self.assertIn("exit code 3", done.stderr)

    def test_what_the_script_decides_is_refused(self):
        done = self.train(SQUARES, "--rate", "0.1", fails=True)
        self.assertEqual(done.returncode, 2)
        self.assertIn("the script decides that", done.stderr)
        done = self.train(SQUARES, "--mode", "fedavg", fails=True)
        self.assertIn("windlass.train_clients", done.stderr)

    def test_a_script_may_take_its_time_after_the_end(self):
        late = "import time; time.sleep(7); print('late', flush=True); sys.exit(windlass.rank())"
        done = self.train(SQUARES + late, "--workers", "2", fails=True)
        self.assertIn("late", done.stdout)
        self.assertIn("worker 1 ended with exit code 1 after the training", done.stderr)

    def test_a_forked_process_leaves_the_run_alone(self):
        script = SQUARES.replace(
            "steps =",
            "import os\n"
            "child = os.fork()\n"
            "if not child:\n"
            "    try: run.share([w, b], examples=1)\n"
            "    except windlass.Refused as error: print(error, flush=True); os._exit(7)\n"
            "    os._exit(0)\n"
            "assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7\n"
            "steps =",
        )
        done = self.train(script, "--workers", "2")
        self.assertIn("this process was forked from", done.stdout)

    def join(self, script, size=2):
        """How the script ends on machines that share a directory, played by processes of this one."""
        (self.folder / "script.py").write_text(script)
        command = ["windlass", "join", "run", "--host", "127.0.0.1", "--workers", str(size)]
        machines = [
            subprocess.Popen(
                [*command, "--", sys.executable, "script.py"],
                cwd=self.folder,
                env=os.environ | {"WINDLASS_RANK": str(rank)},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            for rank in reversed(range(size))
        ]
        said = [machine.communicate(timeout=60)[0] for machine in machines]
        return [machine.returncode for machine in machines], "\n".join(said)

    def test_several_machines_train_one_script(self):
        codes, said = self.join(SQUARES)
        self.assertEqual(codes, [0, 0], said)
        result = re.search(r"result \S+", self.log(0))[0]
        self.assertIn(result, self.log(1))
        self.assertEqual(self.join(SQUARES), ([0, 0], "\nrun is complete\n"))

    def test_a_script_that_raises_on_one_machine_ends_the_run(self):
        raising = SQUARES.replace(
            "    error =", "    assert step < 5 or not windlass.rank(), 'no luck'\n    error ="
        )
        codes, said = self.join(raising)
        self.assertNotIn(0, codes, said)
        self.assertIn("AssertionError: no luck", said)
        other = SQUARES.replace('"b":', '"b" if windlass.rank() else "c":')
        shutil.rmtree(self.folder / "run")
        codes, said = self.join(other)
        self.assertNotIn(0, codes, said)
        self.assertIn("the run trains c of shape [], and this worker b of shape []", said)

    def test_a_cell_of_a_notebook_is_a_script(self):
        notebook = {}

        class Shell:
            def register_magic_function(self, function, magic_kind, magic_name):
                notebook[magic_kind, magic_name] = function

        windlass.load_ipython_extension(Shell())
        with contextlib.chdir(self.folder), contextlib.redirect_stdout(io.StringIO()) as said:
            notebook["cell", "windlass"]("--workers 2 --run-dir 'a run'", SQUARES)
            with self.assertRaisesRegex(windlass.WindlassError, "code 5"):
                notebook["cell", "windlass"]("", "raise ValueError('no luck')")
        self.assertIn("result", said.getvalue())
        self.assertIn("ValueError: no luck", said.getvalue())
        self.assertTrue((self.folder / "a run/model.safetensors").exists())

    def test_a_run_goes_on_from_its_checkpoint(self):
        slow = SQUARES.replace(
            "    error =", "    import time; time.sleep(0.1); print('step', step, flush=True)\n    error ="
        )
        (self.folder / "script.py").write_text(slow)
        command = [
            "windlass",
            "train",
            "--workers",
            "2",
            "--run-dir",
            "run",
            "--",
            sys.executable,
            "script.py",
        ]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, cwd=self.folder, **pipes) as run:
            self.assertIn("step 5\n", iter(run.stdout.readline, ""))
            run.send_signal(signal.SIGINT)
            said = run.communicate(timeout=30)[1]
        self.assertEqual(run.returncode, 130, said)
        self.assertIn("kept: checkpoint", said)
        (self.folder / "script.py").write_text(SQUARES)
        self.assertNotIn("Traceback", said)
        command = shlex.split(re.search("to go on with it: (.*)", said)[1])
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, timeout=60)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("have been done", done.stderr)


class Alone(unittest.TestCase):
    """The package in a script that was started by itself."""

    def test_arrays_are_trained_as_they_are(self):
        run = windlass.join({"a": np.zeros((2, 3)), "b": np.float32(1)})
        self.assertTrue(windlass.is_alone())
        self.assertEqual((windlass.rank(), windlass.size()), (0, 1))
        a, b = run.share([np.ones((2, 3)), 2], examples=1)
        self.assertEqual((a.shape, float(b)), ((2, 3), 2.0))
        self.assertIs(windlass.shard(a), a)

    def test_clients_are_weighed_by_their_examples(self):
        def fit(parameters, config):
            return [parameters[0] + config["client"]], [1, 3][config["client"]], {}

        (value,) = windlass.train_clients(fit, [np.zeros(2)], clients=2, rounds=4)
        np.testing.assert_allclose(value, 4 * 0.75)

    def test_arrays_of_unequal_length_are_refused(self):
        with self.assertRaisesRegex(windlass.Refused, "3, 4 examples"):
            windlass.shard(np.zeros(3), np.zeros(4))


if __name__ == "__main__":
    unittest.main()
