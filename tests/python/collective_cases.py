"""Makes seeded calls to every collective, and saves what this rank got. It runs under any launcher.

    collective_cases.py OUTPUT SEED REPETITIONS [DEVICE]

The results map a description of each call to its output tensors, or to None if the backend rejects it.
"""

import itertools
import random
import sys

import torch
import torch.distributed as dist

DTYPES = "float32 float64 float16 bfloat16 int64 int32 int8 uint8 bool complex64".split()
OPS = "SUM AVG PRODUCT MIN MAX BAND BOR BXOR".split()
# The last one is split into several chunks, which go to several shards.
SHAPES = [(), (0,), (3, 0), (1,), (7,), (5, 3), (2, 3, 4), (1031,), (301, 1001)]
LAYOUTS = ["contiguous", "transposed", "strided", "offset"]


class Case:
    """Creates the tensors of one call."""

    def __init__(self, seed, dtype, op, groups, device):
        self.seed, self.device = seed, device
        choose = random.Random(seed).choice
        self.dtype, self.op, self.shape, self.layout = dtype, op, choose(SHAPES), choose(LAYOUTS)
        self.ranks, group = choose(groups)
        self.root, self.is_async = choose(self.ranks), choose([False, True])
        self.options = {"group": group, "async_op": self.is_async}
        self.is_root = dist.get_rank() == self.root
        self._generator = torch.Generator().manual_seed(seed * 8 + dist.get_rank())

    def __str__(self):
        return f"{self.dtype} {self.op} {self.shape} {self.layout} {self.ranks} {self.root} {self.is_async}"

    def tensor(self, is_whole=False):
        """Returns a random tensor. A whole one has a part for each rank."""
        shape = (len(self.ranks) * (self.shape or (1,))[0], *self.shape[1:]) if is_whole else self.shape
        dtype = getattr(torch, self.dtype)
        if dtype.is_floating_point or dtype.is_complex:
            values = torch.randn(shape, generator=self._generator, dtype=dtype)
        else:
            values = torch.randint(-100, 100, shape, generator=self._generator)
            values = values > 0 if dtype == torch.bool else values.to(dtype)
        values = values.to(self.device)
        # Gloo rejects or misreads many tensors that are not contiguous, so it gets the same values in order.
        if dist.get_backend() == "gloo" or self.layout == "contiguous":
            return values
        if self.layout == "transposed":
            view = values.new_zeros(shape[::-1]).permute(list(reversed(range(len(shape)))))
        elif self.layout == "strided":
            view = values.new_zeros((*shape, 2))[..., 1]
        else:
            view = values.new_zeros(values.numel() + 1)[1:].view(shape)
        return view.copy_(values)

    def parts(self):
        return [self.tensor() for _ in self.ranks]

    def run(self, function, *args, **kwargs):
        if self.op is not None:
            kwargs["op"] = getattr(dist.ReduceOp, self.op)
        work = function(*args, **kwargs, **self.options)
        if self.is_async:
            work.wait()


def all_reduce(case):
    case.run(dist.all_reduce, tensor := case.tensor())
    return [tensor]


def reduce(case):
    case.run(dist.reduce, tensor := case.tensor(), case.root)
    return [tensor] if case.is_root else []


def reduce_scatter(case):
    case.run(dist.reduce_scatter, tensor := case.tensor(), case.parts())
    return [tensor]


def reduce_scatter_tensor(case):
    case.shape = case.shape or (1,)
    case.run(dist.reduce_scatter_tensor, tensor := case.tensor(), whole := case.tensor(is_whole=True))
    return [tensor, whole]


def broadcast(case):
    case.run(dist.broadcast, tensor := case.tensor(), case.root)
    return [tensor]


def gather(case):
    parts = case.parts() if case.is_root else None
    case.run(dist.gather, tensor := case.tensor(), parts, case.root)
    return [tensor, *(parts or [])]


def scatter(case):
    parts = case.parts() if case.is_root else None
    case.run(dist.scatter, tensor := case.tensor(), parts, case.root)
    return [tensor, *(parts or [])]


def all_gather(case):
    case.run(dist.all_gather, parts := case.parts(), tensor := case.tensor())
    return [tensor, *parts]


def all_gather_into_tensor(case):
    case.shape = case.shape or (1,)
    case.run(dist.all_gather_into_tensor, whole := case.tensor(is_whole=True), tensor := case.tensor())
    return [tensor, whole]


def all_to_all(case):
    received, sent = case.parts(), case.parts()
    if dist.get_backend() == "gloo":
        # Older versions of gloo lack this call.
        for rank, part in zip(case.ranks, received, strict=True):
            case.run(dist.scatter, part, sent if rank == dist.get_rank() else None, rank)
    else:
        case.run(dist.all_to_all, received, sent)
    return received + sent


def all_to_all_single(case):
    case.run(dist.all_to_all_single, out := case.tensor(is_whole=True), sent := case.tensor(is_whole=True))
    return [out, sent]


def uneven_all_to_all(case):
    generator, own, row = random.Random(case.seed), case.ranks.index(dist.get_rank()), case.shape
    rows = [[generator.randrange(3) for _ in case.ranks] for _ in case.ranks]
    splits, tensors = ([sent[own] for sent in rows], rows[own]), []
    for split in splits:
        case.shape = sum(split), *row
        tensors.append(case.tensor())
    case.run(dist.all_to_all_single, *tensors, *splits)
    return tensors


def send_and_recv(case):
    """Passes two messages around a ring, receives them in the other order, and forwards one."""
    if len(case.ranks) == 1:
        return []
    own, group = case.ranks.index(dist.get_rank()), case.options["group"]
    following, preceding = case.ranks[(own + 1) % len(case.ranks)], case.ranks[own - 1]
    sent, received = [case.tensor(), case.tensor()], [case.tensor(), case.tensor()]
    sends = [dist.isend(sent[tag], following, group, tag) for tag in (0, 1)]
    for tag in 1, 0:
        dist.recv(received[tag], preceding, group, tag)
    batch = [
        dist.P2POp(dist.isend, received[0], following, group),
        dist.P2POp(dist.irecv, forwarded := case.tensor(), preceding, group),
    ]
    for work in sends + dist.batch_isend_irecv(batch):
        work.wait()
    return [*received, forwarded]


def objects(case):
    group, own = case.options["group"], {"rank": dist.get_rank(), "tensor": case.tensor().contiguous()}
    everywhere, at_root, shared, scattered = [None] * len(case.ranks), [None] * len(case.ranks), [own], [None]
    dist.all_gather_object(everywhere, own, group)
    dist.gather_object(own, at_root if case.is_root else None, case.root, group)
    dist.broadcast_object_list(shared, case.root, group)
    dist.scatter_object_list(scattered, everywhere[::-1] if case.is_root else None, case.root, group)
    dist.barrier(group)
    return [found["tensor"] for found in [*everywhere, *at_root, *shared, *scattered] if found]


REDUCTIONS = [all_reduce, reduce, reduce_scatter, reduce_scatter_tensor]
COPIES = [broadcast, gather, scatter, all_gather, all_gather_into_tensor, send_and_recv, objects]
COPIES += [all_to_all, all_to_all_single, uneven_all_to_all]


def calls():
    """Every collective with every dtype and every operation that is defined for it."""
    for function, dtype, op in itertools.product(REDUCTIONS, DTYPES, OPS):
        is_exact = "float" not in dtype and dtype != "complex64"
        is_defined = is_exact if op.startswith("B") else not is_exact if op == "AVG" else True
        if is_defined and (dtype != "complex64" or op in ("SUM", "AVG")):
            yield function, dtype, op
    yield from itertools.product(COPIES, DTYPES, [None])


def main(output, seed, repetitions, device="cpu"):
    dist.init_process_group("gloo")
    world = list(range(dist.get_world_size()))
    groups = [(world, None)] * 3 + [
        (ranks, dist.new_group(ranks)) for ranks in (world[1:], world[::2], world)
    ]
    results = {}
    for index, (function, dtype, op) in enumerate(list(calls()) * repetitions):
        case = Case(seed * 100_000 + index, dtype, op, groups, device)
        if dist.get_rank() in case.ranks:
            name = f"{function.__name__} {case} #{index}"
            try:
                results[name] = [tensor.cpu().contiguous().clone() for tensor in function(case)]
            except (RuntimeError, ValueError):
                if dist.get_backend() != "gloo":
                    raise
                results[name] = None
    torch.save(results, f"{output}-{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), *sys.argv[4:])
