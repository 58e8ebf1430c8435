"""Fuzz targets for the files that scripts save. Each takes any bytes, and returns whether they are valid.

Saved states and model files are the length of a JSON header, the header, and data. An input with a line
break stands for the header and the data on either side of it, so that a changed header has the right length.

test_fuzz.py corrupts the examples at random. `scripts/fuzz.sh` runs this file with Atheris instead.
"""

import collections
import json
import os
import random
import re
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch

from windlass._state import _model_file, _tree
from windlass._strategies import local_state

TOKEN = re.compile(rb'"[^"]*"|\[[^][]*\]|\{[^{}]*\}|[-\w.]+')
DTYPES = [name for name, value in vars(torch).items() if isinstance(value, torch.dtype)]
DTYPES += ["O", "V4", "<U0", "T", "f4,i4", "(,)f4", ">f8", "<M8[s]", "BF16", "BOOL", "C64"]
EDGES = [None, True, -1, 0, 2, 0.5, float("inf"), 1 << 31, 1 << 62, 1 << 70, "", "nn", {}, [], [-1], [1] * 70]
REPLACEMENTS = [json.dumps(edge).encode() for edge in EDGES] + [b"[" * 1200 + b"]" * 1200]


def corrupt(data, generator):
    """Changes a byte, removes some, or replaces a JSON value."""
    tokens, at = list(TOKEN.finditer(data)), generator.randint(0, len(data))
    match generator.randrange(6) if tokens else 0:
        case 0:
            return data[:at] + generator.randbytes(1) + data[at + 1 :]
        case 1:
            return data[:at] + data[at + (1 << generator.randrange(8)) :]
        case 2:
            new = generator.choice(tokens)[0]
        case 3:
            new = json.dumps(generator.choice(DTYPES)).encode()
        case _:
            new = generator.choice(REPLACEMENTS)
    old = generator.choice(tokens)
    return data[: old.start()] + new + data[old.end() :]


def split(file):
    end = 8 + int.from_bytes(file[:8], "little")
    return file[8:end], file[end:]


def inputs_for(files):
    return [*files, *(b"\n".join(split(file)) for file in files)]


def file_of(data):
    header, line_break, rest = data.partition(b"\n")
    return len(header).to_bytes(8, "little") + header + rest if line_break else data


def saved_state_examples():
    trees = [
        {1: (0.5, None, True), ("a", 2): [b"ab", {3}], "c": collections.Counter([5])},
        [np.arange(6, dtype=np.int16).reshape(2, 3), np.float32(2), np.array(["a"]), _tree.serialize(1)],
        [torch.ones(2, 2, dtype=torch.bfloat16), torch.zeros(0, 3), torch.tensor(7)],
        torch.eye(2).to_sparse(),
    ]
    return inputs_for([_tree.dumps(tree) for tree in trees])


def saved_state(data):
    """Damage must raise ValueError. A result must be no larger than its file, and survive a round trip."""
    file = file_of(data)
    try:
        tree = _tree.loads(file)
    except ValueError:
        return False
    saved = _tree.dumps(tree)
    assert len(split(saved)[1]) <= len(split(file)[1])
    # The order of a set may change.
    assert sorted(_tree.dumps(_tree.loads(saved))) == sorted(saved)
    return True


def model_file_examples():
    with tempfile.NamedTemporaryFile() as file:
        path = Path(file.name)
        _model_file.write(path, {"w": np.ones((2, 3), np.float32), "n": np.array(7), "e": np.zeros(0, bool)})
        return inputs_for([path.read_bytes()])


def model_file(data):
    """Damage must raise one of `READ_ERRORS`. Each tensor must have its entry's shape and bytes."""
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(file_of(data))
        try:
            arrays = _model_file.read(Path(file.name))
        except _model_file.READ_ERRORS:
            return False
    header, contents = split(file_of(data))
    for name, array in arrays.items():
        entry = json.loads(header)[name]
        begin, end = entry["data_offsets"]
        assert list(array.shape) == entry["shape"] and 0 <= begin <= end <= len(contents)
        assert entry["dtype"] == "BF16" or array.tobytes() == contents[begin:end]
    return True


def positions_examples():
    return [b"\3" + np.repeat([1, 0, 2], 9).astype("<i8").tobytes()]


def positions(data):
    """The first byte is a step, and the rest is a file. Its last record before that step must be found."""
    step, contents = int.from_bytes(data[:1]), data[1:]
    with tempfile.TemporaryDirectory() as directory:
        for suffix in ("positions", "bookmark"):
            Path(directory, f"worker-0-of-1.{suffix}").write_bytes(contents)
        state = local_state.LocalState(SimpleNamespace(directory=Path(directory), rank=0, size=1))
        position, bookmark = state.load_position(step, has_common_steps=True), state.load_bookmark(step)

    def records(dtype):
        whole = np.frombuffer(contents, dtype, len(contents) // np.dtype(dtype).itemsize)
        return [tuple(record) for record in whole[:step].tolist() if any(record)]

    assert position == [None, *records("(9,)<i8")][-1]
    assert (bookmark is None) == (not records("(2,)<u8"))
    return position is not None


TARGETS = {
    "positions": (positions_examples, positions),
    "model_file": (model_file_examples, model_file),
    "saved_state": (saved_state_examples, saved_state),
}


def main():
    import atheris

    def mutate(data, bytes_max, seed):
        # Coverage gives no guidance inside the JSON parser, which is written in C.
        return corrupt(data, random.Random(seed))[:bytes_max] if seed % 2 else atheris.Mutate(data, bytes_max)

    examples, check = TARGETS[os.environ["WINDLASS_FUZZ_TARGET"]]
    for number, example in enumerate(examples()):
        Path(os.environ["WINDLASS_FUZZ_CORPUS"], f"example-{number}").write_bytes(example)
    for owner in (_model_file, _tree, _tree._Decoder, local_state, local_state.LocalState):
        for function in vars(owner).values():
            if hasattr(function, "__code__"):
                atheris.instrument_func(function)
    atheris.Setup(sys.argv, check, custom_mutator=mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
