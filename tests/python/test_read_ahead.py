"""Which callers of a loader may read ahead of the batch that trains."""

from windlass.torch._exchange._prefetch import may_read_ahead


def _advance(self):
    return may_read_ahead()


class Assigned:
    __next__ = _advance


class Renamed:
    def __next__(this):
        return may_read_ahead()


def test_an_iterator_may_read_ahead_however_its_method_is_defined():
    assert next(Assigned())
    assert next(Renamed())


def test_a_function_that_is_given_an_iterable_does_not_read_ahead():
    def train(batches):
        return may_read_ahead()

    assert not train([])
