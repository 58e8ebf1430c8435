"""Starts the servers and the sites of studies, each in a directory of its own."""

import contextlib
import socket
import sys
from pathlib import Path

import numpy as np
import pytest
import site_script
from safetensors.numpy import load_file

HOST = "127.0.0.2"
SCRIPT = [sys.executable, site_script.__file__]
NO_PROXY = dict.fromkeys(
    name for stem in ("https", "all", "no") for name in (f"{stem}_proxy", f"{stem}_proxy".upper())
)


def reserve_address(workspace):
    """An address that stays free for both TCP and UDP, even while its server restarts.

    The port lies below those that the system assigns. Each test locks its port on 127.0.0.1.
    """
    if sys.platform != "linux":
        pytest.skip(f"needs the address {HOST}")
    for port in range(20_000, 32_000):
        with contextlib.suppress(OSError):
            workspace.enter_context(socket.create_server(("127.0.0.1", port)))
            return f"{HOST}:{port}"
    raise AssertionError("no port is free")


class Study:
    """A study, or a combiner, on the loopback interface. Site number N is named sN."""

    def __init__(self, workspace, name="study"):
        self.workspace, self.name, self.path = workspace, name, workspace.path / name
        self.address = reserve_address(workspace)
        self.server = None

    def describe(self, *command):
        """Describes a script, by default that of the sites. Returns the flag that starts a study from it."""
        self.workspace.run(
            "windlass", "describe", "--out", "first.safetensors", "--", *(command or [*SCRIPT, 0])
        )
        return "--init-from first.safetensors"

    def serve(self, flags="", is_new=True):
        """Starts the server, and waits until it listens."""
        place = ["--address", self.address, "--listen", self.address] if is_new else []
        self.server = self.workspace.start(
            "windlass", "serve", self.name, *place, *flags.split(), env=NO_PROXY
        )
        self.server.until(lambda: "serving" in self.server.output)
        return self.server

    def start(self, sites, flags):
        """Serves the sites' script, and invites these sites."""
        self.serve(f"{self.describe()} --sites {len(sites)} {flags}")
        self.invite(*(f"s{site}" for site in sites))
        return self.server

    def combiner(self, name, sites, flags=""):
        """Starts a combiner below this study, and invites these sites to it."""
        self.invite(name, "--combiner")
        combiner = Study(self.workspace, name)
        combiner.serve(f"--upstream {name}.invite --sites {len(sites)} {flags}")
        combiner.invite(*(f"s{site}" for site in sites))
        return combiner

    def restart(self, flags=""):
        self.server.kill()
        self.server.wait()
        return self.serve(flags, is_new=False)

    def invite(self, *words):
        self.workspace.run("windlass", "invite", self.name, *words)

    def site(self, number, script="", flags="", env=None):
        """Starts a site with the sites' script."""
        return self.join(f"s{number}", *flags.split(), "--", *SCRIPT, number, *script.split(), env=env)

    def join(self, name, *words, env=None):
        return self.workspace.start("windlass", "site", f"{name}.invite", *words, env=NO_PROXY | (env or {}))

    def events(self, kind):
        return self.workspace.events(kind, self.name)

    def cohorts(self):
        """The slots whose updates count, for each round. After a restart, a round may be logged twice."""
        closed = sorted(self.events("closed") + self.events("abandoned"), key=lambda event: event["at_us"])
        return [cohort for _, cohort in sorted({event["step"]: event["clients"] for event in closed}.items())]

    def wait_until_held(self, round, *sites):
        self.server.until(
            lambda: all((self.workspace.path / f"held-{site}-{round}").exists() for site in sites)
        )

    def release(self, round, site="all"):
        (self.workspace.path / f"go-{site}-{round}").touch()

    def model(self):
        tensors = load_file(self.path / "model.safetensors")
        return [tensors["w"], tensors["b"]]

    def assert_shared_by(self, *names):
        """Checks that these directories hold the study's model file."""
        expected = (self.path / "model.safetensors").read_bytes()
        assert all(
            (self.workspace.path / name / "model.safetensors").read_bytes() == expected for name in names
        )

    def assert_matches(self, cohorts, sites):
        """Checks the server's model, and the sites' files and scripts, against the oracle."""
        assert_identical(self.model(), site_script.oracle(cohorts)[-1])
        self.assert_shared_by(*(f"s{site}" for site in sites))
        for site in sites:
            assert_identical(np.load(self.workspace.path / f"final-{site}.npz").values(), self.model())


def assert_identical(found, expected):
    for a, b in zip(found, expected, strict=True):
        np.testing.assert_array_equal(a, b)


def finish(*processes):
    for process in processes:
        process.finish()


def files_with(text, *roots: Path):
    """The files at or below these paths that contain the text."""
    files = [file for root in roots for file in [root, *root.rglob("*")] if file.is_file()]
    return [file for file in files if text.encode() in file.read_bytes()]


def write_csv(path, sites, data, columns=None):
    """Writes the sites' examples with four features of very different scales. `site` is one more column."""
    path.parent.mkdir(exist_ok=True)
    columns = columns or ["a", "b", "c", "d", "label"]
    lines = [",".join(columns)]
    for site in sites:
        for features, label in zip(*data(site), strict=True):
            row = dict(zip("abcd", features[:4] * [1, 1, 50, 1] + [0, 0, 900, site], strict=True))
            row |= {"label": f"class{label}", "site": site}
            lines.append(",".join(str(row[column]) for column in columns))
    path.write_text("\n".join(lines) + "\n")


def serve_built_in(study, flags):
    """Serves a built-in model for three rounds, and writes the directories data0 to data2."""
    root = study.workspace.path
    (root / "sample.csv").write_text("a,b,c,d,label\n1,2,3,4,class0\n2,3,4,5,class1\n")
    for site, columns in enumerate([None, ["label", "d", "c", "b", "a"], None]):
        write_csv(root / f"data{site}/train.csv", [site], site_script.training_data, columns)
        write_csv(root / f"data{site}/test.csv", [site], site_script.held_out_data, columns)
    classes = ",".join(f"class{label}" for label in range(5))
    return study.serve(f"--model mlp:4-8-5 --data sample.csv --classes {classes} --rounds 3 {flags}")
