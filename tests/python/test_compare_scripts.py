"""Where `windlass compare` finds a script's metric, and how it keeps the script's runs independent."""

import re
import shlex
import sys
from xml.etree import ElementTree

import pytest
import ranks
from workspace import requires, until

pytestmark = pytest.mark.ci

# The arguments are the checkpoint that it continues from, and the seed.
WARM = """
import os, sys, time, numpy as np, windlass
path, seed = sys.argv[1], int(sys.argv[2])
start = np.load(path) if os.path.exists(path) else np.random.default_rng(seed).uniform(1, 2, 4)
run = windlass.join({"w": start}, examples=windlass.world_size())
for epoch in windlass.epochs(3):
    (w,) = run.share([run.arrays()[0] / (2 + windlass.rank())], examples=1)
    print(f"epoch {epoch}: train loss 9.9, val loss {w.mean():.6f}, correct {29 + epoch}.9%")
if windlass.rank() == 0:
    np.save(path, run.finish()[0])
    while os.path.exists("hold"):
        time.sleep(0.05)
"""
PATTERN = "--metric loss --metric-pattern 'val loss ([0-9.]+)'"


def command(workspace, flags, arguments="{run}/w.npy 0", source=WARM):
    python, script = workspace.write(source)
    return shlex.split(
        f"windlass compare --workers 2 --no-baselines {flags} -- {python} {script} {arguments}"
    )


def compare(workspace, flags, *script, code=0, out="out"):
    return workspace.run(*command(workspace, f"--out {out} {flags}", *script), code=code)


def runs(workspace, out="out"):
    return {mode["name"]: mode["runs"] for mode in workspace.json(f"{out}/report.json")["modes"]}


def test_the_suggested_pattern_and_a_corrected_one_reuse_the_run(workspace):
    error = compare(workspace, "--modes sync,async", code=2).stderr
    assert "    epoch 2: train loss 9.9" in error and "run 2" not in error
    suggested = re.search("hint: try `(.*)`", error)[1]
    assert "(cached)" in compare(workspace, f"--modes sync {suggested}").stderr
    (run,) = runs(workspace)["sync"]
    assert run["at_end"]["loss"] == pytest.approx(workspace.model(run["directory"])["w"].mean(), abs=1e-5)

    named = r"--metric-pattern 'val loss (?<loss>\S+), correct (?<accuracy>[0-9.]+)'"
    assert "(cached)" in compare(workspace, f"--modes sync --reuse {named}").stderr
    workspace.run(*"windlass report out --out again".split())
    assert [point["accuracy"] for point in runs(workspace, "again")["sync"][0]["curve"]] == [
        0.299,
        0.309,
        0.319,
    ]


def test_a_later_report_knows_the_baseline(workspace):
    words = command(workspace, f"--out out --modes sync {PATTERN}")
    workspace.run(*(word for word in words if word != "--no-baselines"))
    assert "same conditions" not in workspace.run(*"windlass report out --out again".split()).stdout
    assert list(runs(workspace, "again")) == list(runs(workspace)) == ["sync", "one worker alone"]


def test_every_figure_is_a_file_and_the_report_names_its_origin(workspace):
    compare(workspace, r"--modes sync --metric-pattern 'val loss (?<loss>\S+), correct (?<accuracy>[0-9.]+)'")
    page, figures = (workspace.path / "out/report.html").read_text(), workspace.path / "out/figures"
    assert workspace.run("windlass", "--version").stdout.removeprefix("windlass ").strip() in page
    assert "windlass compare --workers 2" in page and page.count("<figure>") == len(list(figures.iterdir()))
    for name in "accuracy-vs-time.svg", "loss-vs-time.svg":
        texts = [text.text for text in ElementTree.parse(figures / name).iterfind(".//{*}text")]
        assert "sync" in texts and "var(" not in (figures / name).read_text()
    (figures / "accuracy-vs-time.svg").rename(figures / "accuracy-copy.svg")
    compare(workspace, f"--modes sync {PATTERN}")
    assert [file.name for file in figures.glob("accuracy*")] == ["accuracy-copy.svg"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "path"), [("", "{run}/w.npy"), pytest.param("--collect w.npy", "w.npy", marks=pytest.mark.slow)]
)
def test_the_order_of_the_modes_does_not_change_their_models(workspace, flags, path):
    for out, modes in ("a", "sync,fedavg"), ("b", "fedavg,sync"):
        done = compare(workspace, f"--modes {modes} {PATTERN} {flags}", f"{path} {{workers}}", out=out)
        assert "same weights" not in done.stdout and "the comparison has 2 runs" in done.stderr
    for mode in "sync", "fedavg":
        for file in "model.safetensors", "output/w.npy":
            assert len({(workspace.path / f"{out}/runs/{mode}-1/{file}").read_bytes() for out in "ab"}) == 1


@pytest.mark.slow
def test_a_run_that_continues_from_another_stops_the_comparison_until_its_file_is_collected(workspace):
    assert (
        "has used w.npy of an earlier run"
        in compare(workspace, f"--modes sync,async {PATTERN}", "w.npy 0", code=3).stderr
    )
    assert "could start from w.npy" in compare(workspace, f"--modes sync {PATTERN}", "w.npy 0", code=3).stderr
    workspace.run(*"windlass report out --out again".split())
    assert list(runs(workspace, "again")) == ["sync"]
    flags = f"--modes sync,async {PATTERN} --collect w.npy"
    assert "already exists" in compare(workspace, flags, "w.npy 0", code=2).stderr
    (workspace.path / "w.npy").unlink()
    assert "no winner" not in compare(workspace, flags, "w.npy 0").stdout


UNSEEDED = WARM.replace("np.load(path) if os.path.exists(path) else ", "").replace("rng(seed)", "rng()")


@pytest.mark.parametrize(
    "saving",
    [
        "np.save(path, run.finish()[0])",
        pytest.param(
            "np.save('new.npy', run.finish()[0]); os.replace('new.npy', path)", marks=pytest.mark.slow
        ),
        pytest.param("np.save(path, run.finish()[0]); np.load(path)", marks=pytest.mark.slow),
        "os.path.exists(path) or np.save(path, np.ones(9)); np.load(path)",
    ],
    ids=["overwrites", "replaces", "reloads", "downloads"],
)
def test_an_unseeded_script_that_uses_a_file_only_after_its_first_step_is_not_stopped(workspace, saving):
    source = UNSEEDED.replace("np.save(path, run.finish()[0])", saving)
    compare(workspace, f"--modes sync,async {PATTERN}", "w.npy 0", source)


def test_a_file_that_is_too_small_for_the_model_does_not_stop_the_comparison(workspace):
    source = UNSEEDED.replace(
        "uniform(1, 2, 4)", "uniform(1, 2, 400)\nos.path.exists(path) and np.load(path)"
    )
    compare(
        workspace, f"--modes sync,async {PATTERN}", "w.npy 0", source.replace("finish()[0]", "finish()[0][0]")
    )


def test_a_checkpoint_that_is_loaded_again_at_the_end_stops_the_comparison(workspace):
    source = WARM.replace("np.save(path, run.finish()[0])", "np.save(path, run.finish()[0]); np.load(path)")
    assert "w.npy" in compare(workspace, f"--modes sync,async {PATTERN}", "w.npy 0", source, code=3).stderr


def test_a_finished_comparison_is_repeated_with_the_new_data(workspace):
    source = WARM.replace('{"w": start}', '{"w": start * float(open("data").read())}')
    losses = []
    for scale, flags in (1, ""), (2, ""), (3, "--reuse"):
        (workspace.path / "data").write_text(str(scale))
        compare(workspace, f"--modes sync {PATTERN} {flags}", "{run}/w.npy 0", source)
        losses.append(runs(workspace)["sync"][0]["at_end"]["loss"])
    assert losses[1] == losses[2] == pytest.approx(2 * losses[0], abs=1e-5)
    workspace.run(*"windlass report out --out again".split())
    assert [len(row) for row in runs(workspace, "again").values()] == [1]
    assert len(list(workspace.path.glob("out/runs/*/model.safetensors"))) == 2


@pytest.mark.slow
def test_a_second_comparison_is_locked_out_and_an_edit_stops_the_first(workspace):
    (workspace.path / "hold").touch()
    workspace.write("SCALE = 1", "settings.py")
    words = command(
        workspace, f"--out out --modes sync,again=sync {PATTERN}", source="import windlass, settings" + WARM
    )
    first = workspace.start(*words)
    first.until((workspace.path / "out/runs/sync-1/output/w.npy").exists)
    assert "another comparison is running in out" in workspace.run(*words, code=2).stderr
    workspace.write("SCALE = 20", "settings.py")
    (workspace.path / "hold").unlink()
    assert "settings.py was edited during the comparison" in first.finish(3).stderr
    workspace.run(*"windlass report out --out report".split())
    assert [run["directory"] for (run,) in runs(workspace, "report").values()] == ["out/runs/again-1"]
    assert re.findall(r"(\w+), seed 1.*\(cached\)", workspace.run(*words).stderr) == ["again"]


def test_a_module_that_the_script_generates_is_no_edit(workspace):
    source = 'open("generated.py", "a").write("" if __import__("os").path.getsize("generated.py") else "#")\n'
    source += '__import__("os").utime("generated.py")\nimport generated'
    compare(workspace, f"--modes sync,async {PATTERN}", "{run}/w.npy 0", source + WARM)


def test_a_module_that_only_the_first_run_generates_is_no_edit(workspace):
    source = 'import os, windlass\nos.path.exists("generated.py") or open("generated.py", "a").close()\n'
    compare(workspace, f"--modes sync,async {PATTERN}", "{run}/w.npy 0", source + "import generated" + WARM)


def test_a_generated_module_may_differ_in_every_run(workspace):
    source = 'import time, windlass\nprint("#", time.time(), file=open("generated.py", "a"), flush=True)\n'
    compare(workspace, f"--modes sync,async {PATTERN}", "{run}/w.npy 0", source + "import generated" + WARM)


def test_the_time_limit_covers_a_script_that_never_joins(workspace):
    source = WARM.replace("run = windlass.join", "time.sleep(600 * (seed == 1))\nrun = windlass.join")
    done = compare(workspace, f"--modes sync --time-limit 1s {PATTERN}", "{run}/w.npy {seed}", source, code=5)
    assert "seed 1: timed out" in done.stderr and "did not join the run within" in done.stderr


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
def test_output_that_cannot_be_stored_stops_the_comparison(workspace):
    # The script limits the size of its launcher's files, and then prints more than that.
    fill = """
import os, windlass
if windlass.rank() == 0 and not os.path.exists("was-full"):
    open("was-full", "w").close()
    import resource
    resource.prlimit(os.getppid(), resource.RLIMIT_FSIZE, (100_000, -1))
    print("9\\n" * 10_000)
"""
    words = command(workspace, f"--out out --modes sync {PATTERN}", source=fill + WARM)
    done = workspace.run("sh", "-c", 'trap "" XFSZ; exec "$@"', "sh", *words, code=6)
    assert "the record of the run is incomplete" in done.stderr
    assert "(cached)" not in workspace.run(*words).stderr


def test_a_script_that_finds_its_work_done_gets_a_hint(workspace):
    source = WARM.replace("np.load(path)", "sys.exit()")
    done = compare(workspace, f"--modes sync,async {PATTERN}", "w.npy 0", source)
    assert "files of earlier runs (w.npy)" in done.stderr


@pytest.mark.first(1)
@pytest.mark.parametrize("stop", ["terminate", "kill"])
def test_the_file_of_an_interrupted_run_is_set_aside(workspace, stop):
    (workspace.path / "hold").touch()
    words = command(workspace, f"--out out --modes sync {PATTERN} --collect w.npy", "w.npy 0")
    process = workspace.start(*words)
    process.until((workspace.path / "w.npy").exists)
    getattr(process, stop)()
    process.finish(None)
    (workspace.path / "hold").unlink()
    until(lambda: workspace.events("ended", "out/runs/sync-1"))
    workspace.run(*words)
    assert (workspace.path / "out/unfinished/1/w.npy").exists()
    assert runs(workspace)["sync"][0]["curve"][0]["loss"] > 0.4


@pytest.mark.first(1)
@pytest.mark.parametrize("seed", ["0", "{seed}"])
def test_only_real_seeds_have_an_interval(workspace, seed):
    done = compare(workspace, f"--modes sync --seeds 2 {PATTERN}", f"{{run}}/w.npy {seed}")
    assert ("±" in done.stdout, "All seeds started" in done.stdout) == (seed != "0", seed == "0")


@pytest.mark.parametrize("mode", ["sync", "fedavg"])
def test_a_line_counts_for_the_step_after_which_it_was_printed_however_late_it_arrives(workspace, mode):
    # This wrapper passes the output on only when the script has ended.
    python, script = workspace.write(WARM)
    wrapper = ["sh", "-c", f'output=$({python} {script} "$0" 0); echo "$output"', "{run}/w.npy"]
    workspace.run(*command(workspace, f"--out out --modes {mode} {PATTERN}")[:-4], *wrapper)
    assert [point["gradient_evaluations"] for point in runs(workspace)[mode][0]["curve"]] == [2, 4, 6]


@pytest.mark.parametrize("flags", ["", PATTERN])
def test_a_result_from_the_middle_of_a_round_keeps_its_place(workspace, flags):
    # Like tqdm, this script looks up `write` before it joins.
    source = """
import sys, numpy as np, windlass
write = sys.stderr.write
run = windlass.join({"w": np.ones(1)})
(w,) = run.arrays()
for step in windlass.steps(6):
    (w,) = run.share([w / 2], examples=5)
    windlass.log(loss=w[0])
    write(f"val loss {w[0]}\\n")
"""
    compare(workspace, f"--modes fedavg --sync-every 3 {flags}", "", source)
    curve = [
        (point["gradient_evaluations"], point["loss"]) for point in runs(workspace)["fedavg"][0]["curve"]
    ]
    assert curve == [(10 * step, 0.5**step) for step in range(1, 7)]


def test_a_line_that_python_has_not_printed_counts_too(workspace):
    source = WARM.replace("    np.save(", '    run.finish(); os.system("echo val loss 0.125")\n    np.save(')
    compare(workspace, f"--modes sync {PATTERN}", "{run}/w.npy 0", source)
    assert runs(workspace)["sync"][0]["at_end"]["loss"] == 0.125


@pytest.mark.parametrize("flags", ["", PATTERN])
def test_a_last_result_of_nan_is_divergence(workspace, flags):
    source = WARM.replace("    print(", "    w *= [1, 1, np.nan][epoch]; windlass.log(loss=w.mean()); print(")
    assert "diverged" in compare(workspace, f"--modes sync {flags}", "{run}/w 0", source, code=5).stdout


DATA = """
import torch
torch.manual_seed(0)
x = torch.randn(32, 4)
y = x.sum(1, keepdim=True)
"""
TRAINERS = {
    "lightning": """
import lightning
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(4, 1)
    def prepare_data(self):
        pass
    def training_step(self, batch):
        self.log("loss", 100.0)
        return torch.nn.functional.mse_loss(self.linear(batch[0]), batch[1])
    def validation_step(self, batch):
        self.log("val/loss", torch.nn.functional.mse_loss(self.linear(batch[0]), batch[1]))
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)
loader = torch.utils.data.DataLoader(list(zip(x, y)), 4)
trainer = lightning.Trainer(devices=2, max_epochs=2, logger=False, enable_checkpointing=False)
trainer.fit(Model(), loader, loader)
""",
    "transformers": """
import sys, transformers
class Model(torch.nn.Linear):
    # Like BERT's classifiers, it accepts `num_items_in_batch` and ignores it.
    def forward(self, x, labels, **kwargs):
        return {"loss": torch.nn.functional.mse_loss(super().forward(x), labels)}
data = [{"x": a, "labels": b} for a, b in zip(x, y)]
settings = transformers.TrainingArguments(
    sys.argv[1], num_train_epochs=2, eval_strategy="epoch", learning_rate=0.1
)
transformers.Trainer(Model(4, 1), settings, train_dataset=data, eval_dataset=data).train()
""",
    "keras": """
import keras, windlass.keras
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
own = windlass.shard(x.numpy(), y.numpy())
model.fit(*own, 4, 2, validation_data=(x, y), callbacks=[windlass.keras.Share()])
""",
}


@pytest.mark.parametrize(
    ("library", "flags"),
    [
        pytest.param("lightning", "--modes sync,fedavg --workers 2", marks=requires("lightning")),
        pytest.param(
            "lightning", "--modes fedavg --vary workers=1,4", marks=[requires("lightning"), pytest.mark.slow]
        ),
        pytest.param("transformers", "--modes sync,fedavg --workers 2", marks=requires("transformers")),
        pytest.param("keras", "--modes fedavg --workers 2", marks=requires("keras", "torch")),
    ],
)
def test_a_trainer_s_validation_is_that_of_the_model_on_the_whole_set(workspace, library, flags):
    python, script = workspace.write(DATA + TRAINERS[library])
    words = f"windlass compare --out out {flags} -- {python} {'-m windlass' * (library != 'keras')} {script}"
    workspace.run(*words.split(), "{run}", env=ranks.ENVIRONMENT)
    exec(DATA, data := {})
    report = workspace.json("out/report.json")
    assert not [text for text in report["warnings"] if "differ" in text or "same" in text]
    for (run,) in (mode["runs"] for mode in report["modes"]):
        bias, weight = sorted(workspace.model(run["directory"]).values(), key=lambda array: array.size)
        errors = data["x"].numpy() @ weight.reshape(4, 1) + bias - data["y"].numpy()
        assert [point["gradient_evaluations"] for point in run["curve"]] == [32, 64]
        assert run["at_end"]["loss"] == pytest.approx((errors**2).mean(), rel=1e-4)


@requires("lightning")
def test_one_worker_of_lightning_shuffles_like_a_plain_run(workspace):
    source = TRAINERS["lightning"].replace("devices=2", "devices=1").replace(", 4)\n", ", 4, shuffle=True)\n")
    source = source.replace("import lightning\n", "import lightning\nlightning.seed_everything(1)\n")
    source += "print('RESULT', trainer.lightning_module.linear.weight.tolist())\n"
    python, script = workspace.write(DATA + source)
    words = f"windlass compare --out out --modes sync --workers 1 --no-baselines -- {python} -m windlass"
    workspace.run(*words.split(), script, env=ranks.ENVIRONMENT)
    (log,) = workspace.path.glob("out/runs/*/logs/worker-0.log")
    assert (
        workspace.run(python, script).stdout.partition("RESULT")[2]
        == log.read_text().partition("RESULT")[2]
        != ""
    )
