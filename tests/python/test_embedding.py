"""`windlass.torch.Embedding` and `EmbeddingBag` in a single process, compared with `torch.nn`."""

import copy
import inspect
import io
import pickle

import pytest

torch = pytest.importorskip("torch")

import table_cases  # noqa: E402

import windlass.torch  # noqa: E402
from windlass.torch import Embedding, EmbeddingBag, EmbeddingCollection, dense_state_dict  # noqa: E402


def step(table, optimizer, *ids):
    optimizer.zero_grad()
    (table(torch.tensor(ids, dtype=torch.int64)) - 1).square().sum().backward()
    optimizer.step()


def with_sgd(table):
    return table, torch.optim.SGD(table.parameters(), lr=0.1)


def two_tables():
    return EmbeddingCollection(
        {"a": Embedding(dim=1, init_range=0), "b": Embedding(dim=2, init_range=0, lr=2)}
    )


def ids_of(table):
    return table.state_dict()["ids"].tolist()


@pytest.mark.parametrize("name", table_cases.CASES)
def test_training_matches_pytorch(name):
    case = table_cases.CASES[name]
    table_cases.assert_matches_pytorch(table_cases.train(case, windlass.torch), case)


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.AdamW])
def test_adam_counts_the_steps_of_each_row(kind):
    weight = torch.randn(2, 11, generator=torch.Generator().manual_seed(0))
    table = Embedding.from_pretrained(weight, freeze=False)
    rows = [torch.nn.Parameter(row.clone()) for row in weight]
    optimizer = kind([*table.parameters(), *rows], lr=0.1, betas=(0.8, 0.95), weight_decay=0.1)
    for used in [[0]] * 5 + [[0, 1], [1]]:
        optimizer.zero_grad()
        torch.cat([table(torch.tensor(used)), torch.stack([rows[i] for i in used])]).sin().sum().backward()
        optimizer.step()
    torch.testing.assert_close(table.state_dict()["weight"], torch.stack(rows), rtol=0, atol=1e-5)


def test_a_table_may_have_its_own_optimizer_and_learning_rate():
    table = Embedding(dim=2, optimizer="row-adagrad", lr=0.5, init_range=0)
    (table(torch.tensor(5)) @ torch.tensor([1.0, 7.0])).backward()
    torch.optim.AdamW(table.parameters()).step()
    assert table(torch.tensor(5)).tolist() == pytest.approx([-0.5 * 1 / 5, -0.5 * 7 / 5])


@pytest.mark.parametrize("name", ["Embedding", "EmbeddingBag"])
def test_a_table_takes_the_arguments_of_pytorch_and_exports_to_it(name):
    theirs, ours, ids = getattr(torch.nn, name), getattr(windlass.torch, name), torch.arange(6).view(3, 2)
    arguments = {key: parameter.default for key, parameter in inspect.signature(theirs).parameters.items()}
    arguments |= {"num_embeddings": 6, "embedding_dim": 3, "padding_idx": -1, "sparse": True, "device": "cpu"}
    (table, optimizer), plain = with_sgd(ours(**arguments)), theirs(**arguments)
    step(table, optimizer, [1, 4])
    plain.load_state_dict(dense_state_dict(table))
    assert plain(ids).equal(table(ids))
    assert ours(**arguments | {"_weight": plain.weight})(ids).equal(plain(ids))
    assert ours(6, 3, dtype=torch.bfloat16)(ids).dtype == torch.bfloat16
    assert not ours(6, 3, _freeze=True)(ids).requires_grad


def test_a_copy_of_a_collection_trains_the_rows_that_the_loss_uses():
    original = two_tables()
    tables, optimizer = with_sgd(copy.deepcopy(original))
    for id, used in (1, "ab"), (2, "b"):
        optimizer.zero_grad()
        found = tables(dict.fromkeys("ab", torch.tensor(id)))
        sum(found[name].sum() for name in used).backward()
        optimizer.step()
    assert [ids_of(table) for table in (*tables.values(), *original.values())] == [[1], [1, 2], [], []]
    found = tables(dict.fromkeys("ab", torch.tensor(1)))
    assert torch.cat(list(found.values())).tolist() == pytest.approx([-0.1, -2, -2])


def test_any_64_bit_id_has_its_own_row_and_a_lookup_stores_nothing():
    table, optimizer = with_sgd(Embedding(dim=4))
    ids = [-(2**63), -1, 0, 2**32, 2**63 - 1]
    initial = table(torch.tensor(ids))
    assert len(initial.unique(dim=0)) == 5 and initial.abs().max() <= 0.05 and ids_of(table) == []
    step(table, optimizer, *ids)
    step(table, optimizer)
    assert ids_of(table) == ids
    torch.testing.assert_close(table(torch.tensor(ids)), initial - 0.2 * (initial - 1))
    assert table(torch.tensor(2**64 - 1, dtype=torch.uint64)).equal(table(torch.tensor(-1)))


def test_admission_expiry_and_the_row_limit():
    table, optimizer = with_sgd(Embedding(dim=2, admit_after=2, expire_after=2))
    initial, found = table(torch.tensor(1)), []
    for ids in [1, 1], [1, 2], [2], [2], [1]:
        step(table, optimizer, *ids)
        found.append(ids_of(table))
    assert found == [[], [1], [1, 2], [2], [2]] and table(torch.tensor(1)).equal(initial)

    table, optimizer = with_sgd(Embedding(dim=2, max_rows=3))
    for id in 1, 2, 3, 1, 4:
        step(table, optimizer, id)
    assert ids_of(table) == [1, 3, 4]


@pytest.mark.parametrize("how", ["state_dict", "pickle", "deepcopy"])
def test_a_saved_table_continues_bitwise(how):
    def build():
        return Embedding(dim=3, admit_after=2, expire_after=4)

    batches = torch.randint(20, (20, 5), generator=torch.Generator().manual_seed(0)).tolist()
    table, file = build(), io.BytesIO()
    optimizer = torch.optim.Adam(table.parameters(), lr=0.1)
    for ids in batches[:10]:
        step(table, optimizer, *ids)
    torch.save(table if how == "pickle" else table.state_dict(), file)
    file.seek(0)
    if how == "state_dict":
        (restored := build()).load_state_dict(torch.load(file))
    else:
        restored = torch.load(file, weights_only=False) if how == "pickle" else copy.deepcopy(table)
    other = torch.optim.Adam(restored.parameters(), lr=0.1)
    for ids in batches[10:]:
        step(table, optimizer, *ids)
        step(restored, other, *ids)
    torch.testing.assert_close(restored.state_dict(), table.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("tensors", "message"),
    [
        ({}, "Missing key"),
        ({"weight": torch.zeros(2, 3)}, r"weight has the shape \[2, 3\], but the table expects \[2, 2\]"),
        ({"weight": torch.zeros(2, 2), "ids": torch.tensor([4, 4])}, "the id 4 has more than one row"),
        ({"weight": torch.zeros(2, 2), "ids": torch.zeros(2)}, "ids must have an integer dtype"),
        ({"weight": torch.zeros(9, 2)}, "there are 9 rows, but max_rows is 5"),
    ],
)
def test_a_load_that_fails_keeps_the_rows(tensors, message):
    table = Embedding.from_pretrained(torch.ones(1, 2), ids=torch.tensor([7]), max_rows=5)
    with pytest.raises(RuntimeError, match=message):
        table.load_state_dict(tensors)
    assert table(torch.tensor(7)).tolist() == [1, 1]


def test_loaded_rows_are_never_evicted_without_a_new_id():
    weight = torch.zeros(10_000, 2)
    with pytest.raises(ValueError, match="raise max_rows to 12000"):
        Embedding.from_pretrained(weight, max_rows=10_000)
    table, optimizer = with_sgd(Embedding.from_pretrained(weight, freeze=False, max_rows=12_000))
    step(table, optimizer, *range(10_000))
    assert len(table.state_dict()["ids"]) == 10_000


def test_rows_follow_the_dtype_of_the_model_and_work_under_compile():
    table, optimizer = with_sgd(Embedding(dim=2, init_range=0).bfloat16())
    step(torch.compile(torch.nn.Sequential(table, torch.nn.Identity()), backend="eager"), optimizer, 3)
    assert table(torch.tensor(3)).equal(torch.tensor([0.2, 0.2], dtype=torch.bfloat16))


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda: Embedding(16), TypeError, "dim is missing"),
        (lambda: Embedding(dim=2, max_rows=1e6), ValueError, "must be a positive integer"),
        (lambda: Embedding(dim=2, optimizer="ftrl"), ValueError, "one of sgd, adagrad"),
        (lambda: Embedding(dim=1 << 20), ValueError, "from 1 to 65536"),
        (lambda: EmbeddingBag(dim=2, mode="min"), ValueError, "one of sum"),
        (lambda: Embedding(5, 2)(torch.tensor([-1])), IndexError, "the id -1 is out of range"),
        (lambda: Embedding(5, 2)(torch.ones(1)), TypeError, "but got torch.float32"),
        (lambda: Embedding(5, 2, embedding_dim=2), TypeError, "two names for the same argument"),
        (lambda: Embedding(5, 2, None, 1.0), ValueError, "does not support max_norm"),
        (lambda: EmbeddingBag(5, 2, scale_grad_by_freq=True), ValueError, "not support scale_grad_by_freq"),
        (lambda: Embedding(5, 2, dtype=torch.float64), ValueError, "stored as float32"),
        (lambda: Embedding(5, 2, device="meta"), ValueError, "does not support device"),
        (lambda: Embedding(5, 2, _weight=torch.zeros(4, 2)), ValueError, "_weight has 4 rows"),
        (lambda: dense_state_dict(Embedding(dim=2)), windlass.Refused, "pass num_embeddings="),
        (lambda: EmbeddingCollection({"a": torch.nn.Embedding(5, 2)}), TypeError, "'a' must be a windlass"),
        (lambda: two_tables()(torch.tensor([1, 2])), TypeError, "must be a dict"),
        (lambda: two_tables()["a"].requires_grad_(False), windlass.Refused, "frozen together"),
        (lambda: Embedding(5, 2).weight, AttributeError, "from_pretrained"),
        (
            lambda: torch.export.export(Embedding(5, 2), (torch.tensor(1),), strict=False),
            windlass.Refused,
            "or exported",
        ),
    ],
)
def test_bad_arguments_are_rejected(call, error, message):
    with pytest.raises(error, match=message):
        call()


def test_what_rows_cannot_follow_is_rejected():
    table, optimizer = with_sgd(Embedding(dim=2))
    with pytest.raises(windlass.Refused, match="SGD and momentum=0.9"):
        step(table, torch.optim.SGD(table.parameters(), momentum=0.9), 1)
    torch.nn.utils.clip_grad_value_(table.parameters(), 0.1)
    with pytest.raises(windlass.Refused, match="in another way than by scaling"):
        optimizer.step()
    (parameter,) = table.parameters()
    (parameter.grad,) = torch.autograd.grad(table(torch.tensor(1)).sum(), parameter)
    with pytest.raises(windlass.Refused, match="autograd.grad"):
        optimizer.step()
    optimizer.param_groups[0]["weight_decay"] = 0.1
    with pytest.raises(windlass.Refused, match="only its learning rate may change"):
        step(table, optimizer, 1)
    assert ids_of(table) == []


def test_a_table_without_an_optimizer_gets_a_warning(capsys, monkeypatch):
    monkeypatch.setattr(windlass._errors, "_shown", set())
    model = torch.nn.Sequential(Embedding(dim=2), torch.nn.Linear(2, 1))
    step(model, torch.optim.SGD(model[1].parameters()), 1)
    assert "no optimizer has its parameter" in capsys.readouterr().err


def test_an_edit_that_misses_the_rows_is_rejected():
    model = torch.nn.Sequential(Embedding(dim=2), torch.nn.Linear(2, 1))
    average = torch.optim.swa_utils.AveragedModel(model)
    average(torch.tensor([1]))
    average.update_parameters(model)
    with pytest.raises(windlass.Refused, match="cannot reach its rows"):
        average(torch.tensor([1]))


@pytest.mark.parametrize("penalty", [torch.square, torch.abs, torch.norm])
def test_a_penalty_on_the_parameters_is_rejected(penalty):
    table, ids = Embedding(dim=2), torch.tensor([1])
    (table(ids) * table(ids)).sum().backward()
    with pytest.raises(windlass.Refused, match="cannot reach its rows"):
        (table(ids).sum() + sum(penalty(parameter).sum() for parameter in table.parameters())).backward()


def test_a_padding_row_that_would_be_ignored_is_rejected_unless_a_table_saved_it():
    with pytest.raises(windlass.Refused, match="padding_idx"):
        Embedding.from_pretrained(torch.ones(3, 2), padding_idx=1)
    table = Embedding(3, 2, padding_idx=1)
    table.load_state_dict(Embedding.from_pretrained(torch.ones(3, 2)).state_dict())
    assert table(torch.arange(3))[:, 0].tolist() == [1, 0, 1]


@pytest.mark.parametrize("how", ["resumes", "resets", "has its own", "inherits"])
def test_a_new_optimizer_cannot_inherit_the_state_of_rows(how):
    table = Embedding(dim=1, init_range=0, optimizer="adagrad" if how == "has its own" else None)
    first, second = (torch.optim.Adagrad(table.parameters(), lr=0.25) for _ in range(2))
    step(table, first, 1)
    if how == "resumes":
        second.load_state_dict(first.state_dict())
    if how == "resets":
        table.load_state_dict({key: t for key, t in table.state_dict().items() if key != "optimizer_state"})
    if how == "inherits":
        with pytest.raises(windlass.Refused, match="the optimizer is new"):
            step(table, second, 1)
    else:
        step(table, second, 1)
        assert table(torch.tensor(1)).item() == pytest.approx(0.5 if how == "resets" else 0.4)


def test_a_table_that_was_pickled_under_the_released_module_names_loads():
    table, ids = windlass.torch.Embedding(9, 2), torch.arange(9)
    # This protocol stores the names of modules as lines of text.
    pickled = pickle.dumps(table, protocol=2)
    released = pickled.replace(b"windlass._state.", b"windlass.").replace(b".torch._tables.", b".torch.")
    assert released != pickled and torch.equal(pickle.loads(released)(ids), table(ids))
