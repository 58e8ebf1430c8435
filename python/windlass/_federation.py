"""What a site of a federation does when it cannot contribute to a round."""

from ._errors import warn
from ._windlass import Client


def discard_update(run: Client, client: int) -> None:
    """Drops a client whose update is not finite from the current round, which continues without it."""
    warn(
        f"an update of client {client} contains NaN or infinity, so its round continues without it",
        hint="lower the learning rate, or check the data for NaN",
    )
    run.drop_non_finite(client)
