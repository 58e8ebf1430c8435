"""Generates ratings, and predicts them with NumPy from the files that `--model mf` exports."""

import tomllib
from collections.abc import Iterable
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file
from workspace import Workspace

USERS, ITEMS = 100, 60
NOISE = 0.2
HEADER = "user,item,rating\n"
TRAIN = ["windlass", "train", "--model", "mf:4"]

Rating = tuple[int, int, float]


def generate() -> tuple[list[Rating], list[Rating]]:
    """Training and test ratings from a model of rank 2. The test set also has a new user and a new item."""
    rng = np.random.default_rng(0)
    scores = 3 + 0.6 * rng.normal(size=(USERS, 2)) @ rng.normal(size=(2, ITEMS))
    scores += rng.normal(0, 0.4, (USERS, 1)) + rng.normal(0, 0.4, ITEMS) + rng.normal(0, NOISE, scores.shape)
    pairs = [divmod(int(cell), ITEMS) for cell in rng.permutation(scores.size)[:3500]]
    rows = [(user, item, round(float(scores[user, item]), 1)) for user, item in pairs]
    return rows[:3000], [*rows[3000:], (USERS, 0, 3.0), (0, ITEMS, 3.0)]


def write(file: Path, rows: Iterable[Rating], header: str = HEADER, line: str = "{u},{i},{r}\n") -> None:
    """Writes one `line` per rating. In it, `c` is the rating with a decimal comma."""
    lines = (line.format(u=u, i=i, r=r, c=str(r).replace(".", ",")) for u, i, r in rows)
    file.write_bytes((header + "".join(lines)).encode())


def train(workspace: Workspace, run: str, flags: str) -> "Export":
    """Trains to completion."""
    workspace.run(*TRAIN, "--run-dir", run, *flags.split())
    return Export(workspace.path / run)


class Export:
    """A trained model, with its rows by id."""

    def __init__(self, run: Path) -> None:
        tensors = load_file(run / "model.tables.safetensors")
        self.users, self.items = (
            dict(sorted(zip(tensors[f"{name}.ids"].tolist(), tensors[f"{name}.weight"], strict=True)))
            for name in ("user", "item")
        )
        self.bias = load_file(run / "model.safetensors")["bias"]
        self.scale = tomllib.loads((run / "plan.toml").read_text())["data"]["schema"]["ratings"]["scale"]

    def score(self, user: int, item: int) -> float:
        """The standardized prediction."""
        zeros = np.zeros_like(next(iter(self.users.values())))
        u, v = self.users.get(user, zeros), self.items.get(item, zeros)
        return float(self.bias[0] + u[-1] + v[-1] + u[:-1] @ v[:-1])

    def predict(self, user: int, item: int) -> float:
        """The predicted rating."""
        rating = self.scale["mean"] + self.scale["deviation"] * self.score(user, item)
        return min(max(rating, self.scale["min"]), self.scale["max"])

    def rmse(self, rows: Iterable[Rating]) -> float:
        """The root mean squared error."""
        return float(np.sqrt(np.mean([(self.predict(u, i) - r) ** 2 for u, i, r in rows])))

    def bits(self) -> list[object]:
        """Every parameter, for bitwise comparisons."""
        rows = [*self.users.items(), *self.items.items()]
        return [self.bias.tobytes(), *((key, row.tobytes()) for key, row in rows)]
