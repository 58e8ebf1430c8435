"""Converts Flower's records and messages to plain containers, which `_tree` can serialize."""

from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.common.constant import ErrorCode

Encoded = dict[str, Any]


def node_of(client: int) -> int:
    """Returns the node id of a client. Node 0 is the ServerApp."""
    return client + 1


def client_of(node: int) -> int:
    """Returns the client with this node id."""
    return node - 1


def encode(records: RecordDict, model: ArrayRecord | None = None) -> Encoded:
    """Returns the contents of the records. An ArrayRecord that equals `model` is only referred to."""
    encoded: Encoded = {}
    for name, record in records.items():
        if not isinstance(record, ArrayRecord):
            encoded[name] = ["metrics" if isinstance(record, MetricRecord) else "config", dict(record)]
        elif model is not None and _fields(record) == _fields(model):
            encoded[name] = ["model"]
        else:
            encoded[name] = ["arrays", _fields(record)]
    return encoded


def decode(encoded: Encoded, model: ArrayRecord | None = None) -> RecordDict:
    """Returns records that share no mutable object with `encoded` or `model`."""
    records = RecordDict()
    for name, entry in encoded.items():
        match entry:
            case ["model"] if model is not None:
                records[name] = _array_record(_fields(model))
            case ["arrays", fields]:
                records[name] = _array_record(fields)
            case [kind, values]:
                copied = {key: list(v) if isinstance(v, list) else v for key, v in values.items()}
                records[name] = MetricRecord(copied) if kind == "metrics" else ConfigRecord(copied)
    return records


def copy_arrays(record: ArrayRecord) -> ArrayRecord:
    """Returns a copy, which shares only the immutable bytes of the arrays."""
    return _array_record(_fields(record))


def sends_model(instruction: Encoded) -> bool:
    """Whether an encoded instruction contains the global model, unchanged."""
    return ["model"] in instruction["content"].values()


def encode_instruction(message: Message, model: ArrayRecord | None = None) -> Encoded:
    """Returns a strategy's message without its recipient."""
    metadata = message.metadata
    content = encode(message.content, model)
    return {"type": metadata.message_type, "group": metadata.group_id, "content": content}


def decode_instruction(encoded: Encoded, client: int, model: ArrayRecord | None = None) -> Message:
    """Returns a strategy's message, addressed to this client."""
    content = decode(encoded["content"], model)
    return Message(content, node_of(client), encoded["type"], group_id=encoded["group"])


def set_id(message: Message, message_id: str) -> None:
    """Gives a message the id that its reply refers to. Flower has no setter, so its grids do the same."""
    vars(message.metadata)["_message_id"] = message_id


def encode_reply(reply: Message, keeps_arrays: bool) -> Encoded:
    """Returns a client's reply. Without `keeps_arrays`, its ArrayRecords are emptied."""
    encoded: Encoded = {"type": reply.metadata.message_type}
    if reply.has_error():
        return encoded | {"error": [reply.error.code, reply.error.reason]}
    content = encode(reply.content)
    if not keeps_arrays:
        content |= {name: ["arrays", []] for name in reply.content.array_records}
    return encoded | {"content": content}


def encode_rejection(reply: Message) -> Encoded:
    """Returns the error that a strategy sees in place of a reply that is not finite."""
    error = [ErrorCode.UNKNOWN, "an update that contains NaN or infinity"]
    return {"type": reply.metadata.message_type, "error": error, "is_rejected": True}


def decode_replies(replies: dict[int, Encoded]) -> list[Message]:
    """Returns the replies in client order. A client that the strategy did not select has an empty one."""
    return [
        decode_reply(reply, Message(RecordDict(), node_of(client), reply["type"]))
        for client, reply in sorted(replies.items())
        if reply
    ]


def decode_reply(encoded: Encoded, request: Message) -> Message:
    """Returns the reply to this message."""
    if "error" in encoded:
        return Message(Error(*encoded["error"]), reply_to=request)
    return Message(decode(encoded["content"]), reply_to=request)


def _fields(record: ArrayRecord) -> list[Any]:
    return [(name, a.dtype, tuple(a.shape), a.stype, a.data) for name, a in record.items()]


def _array_record(fields: list[Any]) -> ArrayRecord:
    return ArrayRecord({name: Array(*array) for name, *array in fields})
