"""Changes the attributes of an object for the duration of a block."""

import contextlib
from collections.abc import Iterator
from typing import Any


@contextlib.contextmanager
def replaced(owner: Any, **attributes: Any) -> Iterator[None]:
    """Replaces attributes of an object within the block, and undoes any assignment to them there."""
    own = vars(owner)
    originals = {name: own[name] for name in attributes if name in own}
    own.update(attributes)
    try:
        yield
    finally:
        own.update(originals)
        for name in attributes.keys() - originals.keys():
            del own[name]
