"""Emulated GPUs for a CPU-only build of PyTorch. See README.md. Run this file to compile the extension."""

import collections
import contextlib
import ctypes
import fcntl
import functools
import hashlib
import importlib.machinery
import os
import subprocess
import sys
import types
from pathlib import Path

COUNTERS = ("d2h", "d2h_bytes", "h2d", "h2d_bytes", "items", "syncs", "device_syncs", "kernels")
TYPE = os.environ.get("FAKEGPU", "cuda")
_MEMORY = 16 << 30
# These have no CPU kernel of their own, but their generic one depends on the device.
_COMPOSITES = ("aten::copy_", "aten::convolution", "aten::convolution_backward", "aten::record_stream")
_lib = None


def counters():
    """Returns the totals of this process. Subtract two results to measure a block."""
    return collections.Counter({name: _lib.fakegpu_counter(i) for i, name in enumerate(COUNTERS)})


def contexts():
    """Returns the physical GPUs on which this process has allocated or computed anything."""
    return [gpu for index, gpu in enumerate(_fixed_visible()) if _lib.fakegpu_has_context(index)]


@contextlib.contextmanager
def sync_sites(package="windlass"):
    """Yields a dict that collects [synchronizations, bytes] by the innermost lines of a package."""
    sites = collections.defaultdict(lambda: [0, 0])

    @ctypes.CFUNCTYPE(None, ctypes.c_int64)
    def record(size):
        frame, lines = sys._getframe(), []
        while (frame := frame.f_back) and len(lines) < 3:
            _, found, file = frame.f_code.co_filename.rpartition(f"/{package}/")
            if found and file != "__main__.py":
                lines.append(f"{file}:{frame.f_lineno}")
        site = sites[" < ".join(lines) or "script"]
        site[:] = site[0] + 1, site[1] + size

    _lib.fakegpu_on_sync(record)
    try:
        yield sites
    finally:
        _lib.fakegpu_on_sync(None)


def forget_devices():
    """Lets a child of the fork server read CUDA_VISIBLE_DEVICES again. No device may have been used."""
    _fixed_visible.cache_clear()
    _lib.fakegpu_forget_devices()


def _visible():
    return [gpu for gpu in os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",") if gpu not in ("", "-1")]


_fixed_visible = functools.cache(_visible)
_read_device_count = ctypes.CFUNCTYPE(ctypes.c_int)(lambda: len(_fixed_visible()))


def _register_memory(address, size):
    return _lib.fakegpu_register_memory(ctypes.c_void_p(address), ctypes.c_size_t(size))


def _torch_directory():
    return Path(importlib.machinery.PathFinder.find_spec("torch").origin).parent


def build():
    """Compiles the extension unless it is cached, and returns its path."""
    torch, source = _torch_directory(), Path(__file__).with_suffix(".cpp")
    key = hashlib.sha256(source.read_bytes() + bytes(torch) + (torch / "version.py").read_bytes())
    cache = Path(os.environ.get("FAKEGPU_CACHE") or Path.home() / ".cache" / "fakegpu")
    cache.mkdir(parents=True, exist_ok=True)
    library = cache / f"{key.hexdigest()[:16]}.so"
    with open(cache / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            lib, partial = (torch / "lib" / "libc10.so").resolve().parent, library.with_suffix(".tmp")
            command = ["g++", "-std=gnu++20", "-DNDEBUG", "-shared", "-fPIC", source, "-o", partial]
            command += [f"-I{lib.parent}/include", f"-L{lib}", f"-Wl,-rpath,{lib}", "-lc10", "-ltorch_cpu"]
            subprocess.run(command, check=True)
            partial.rename(library)
    return library


def before_torch():
    global _lib
    ctypes.CDLL(_torch_directory() / "lib" / "libtorch_global_deps.so", ctypes.RTLD_GLOBAL)
    _lib = ctypes.PyDLL(build())
    _lib.fakegpu_counter.restype = ctypes.c_int64
    _lib.fakegpu_register_runtime(_read_device_count)


def after_torch():
    import torch

    if torch.backends.cuda.is_built():
        raise RuntimeError("fakegpu requires a CPU-only build of PyTorch")
    has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key
    key = "CUDA" if TYPE == "cuda" else "PrivateUse1"
    for name in {*torch._C._dispatch_get_registrations_for_dispatch_key("CPU"), *_COMPOSITES}:
        if name.startswith("aten::") and not has_kernel(name, key):
            if not has_kernel(name, "CompositeImplicitAutograd"):
                _lib.fakegpu_register_operator(b"aten", name.encode())
    resize = torch.UntypedStorage.resize_

    def resize_storage(storage, size):
        if storage.device.type != TYPE:
            return resize(storage, size)
        _lib.fakegpu_resize(ctypes.c_void_p(storage._cdata), ctypes.c_int64(size))
        return storage

    def new_storage(cls, *args, **kwargs):
        if torch.device(kwargs.get("device") or "cpu").type != "cuda":
            return torch._C.StorageBase.__new__(cls, *args, **kwargs)
        return torch.empty(args or 0, dtype=torch.uint8, **kwargs).untyped_storage()

    torch.UntypedStorage.resize_, torch.UntypedStorage.__new__ = resize_storage, new_storage
    # DDP's statistics need a timer for the device.
    torch.distributed.Logger.set_runtime_stats_and_log = lambda _: None
    (_install_cuda if TYPE == "cuda" else _install_other)(torch)


@functools.cache
def _default_generators():
    import torch

    _lib.fakegpu_want_default_generator(1)
    generators = tuple(torch.Generator(f"{TYPE}:{i}") for i in range(_lib.fakegpu_device_count()))
    _lib.fakegpu_want_default_generator(0)
    return generators


def _install_cuda(torch):
    """Supplies the bindings below `torch.cuda`, whose lazy initialization and seeding run unchanged."""
    cuda, native, accelerator = torch.cuda, torch._C, torch.accelerator

    def initialize():
        if not _lib.fakegpu_device_count():
            raise RuntimeError("No CUDA GPUs are available")
        cuda._tls.is_initializing = True
        cuda.default_generators = _default_generators()
        os.register_at_fork(after_in_child=lambda: setattr(cuda, "_is_in_bad_fork", lambda: True))

    def exchange_device(index):
        return -1 if index < 0 else native._accelerator_exchangeDevice(index)

    def index_of(device):
        return cuda._get_device_index(device, optional=True)

    class Stream(torch.Stream):
        def __new__(cls, device=None, priority=0, **ids):
            return super().__new__(cls, **ids or {"device": f"cuda:{index_of(device)}"})

    class Event(torch.Event):
        def __new__(cls, enable_timing=False, blocking=False, interprocess=False):
            return super().__new__(cls, "cuda", enable_timing=enable_timing)

    properties = types.SimpleNamespace(
        name="fakegpu", major=8, minor=0, total_memory=_MEMORY, multi_processor_count=1
    )
    vars(native).update(
        _cuda_init=initialize,
        _cuda_getDeviceCount=lambda: _lib.fakegpu_device_count(),
        _cuda_getDevice=native._accelerator_getDeviceIndex,
        _cuda_setDevice=native._accelerator_setDeviceIndex,
        _cuda_synchronize=lambda: accelerator.synchronize(),
        _nccl_version=lambda: 2 << 32 | 27 << 16,
        _nccl_version_suffix=lambda: b"",
        _cuda_emptyCache=lambda: None,
        _cuda_getCurrentStream=lambda index: (accelerator.current_stream(index).stream_id, index, 1),
        _cuda_getCurrentRawStream=lambda index: 0,
        _cuda_clearCublasWorkspaces=lambda: None,
        _cuda_getArchFlags=lambda: None,
        _cuda_memoryStats=native._accelerator_getDeviceStats,
        _cuda_resetPeakMemoryStats=native._accelerator_resetPeakStats,
    )
    captures = []

    @contextlib.contextmanager
    def capture(graph, *_, **__):
        captures.append(graph)
        try:
            yield
        finally:
            captures.pop()

    cuda.graphs._cuda_isCurrentStreamCapturing = lambda: bool(captures)
    cuda._queued_calls.clear()
    vars(cuda).update(
        _cudart=types.SimpleNamespace(
            cudaMemGetInfo=lambda _: (_MEMORY, _MEMORY),
            cudaHostRegister=lambda address, size, _: _register_memory(address, size),
            cudaHostUnregister=lambda address: _register_memory(address, 0),
            cudaError=types.SimpleNamespace(success=0),
        ),
        _device_count_nvml=lambda: len(_visible()),
        _exchange_device=exchange_device,
        _maybe_exchange_device=lambda index: exchange_device(index),
        _get_device_properties=lambda _: properties,
        Stream=Stream,
        Event=Event,
        CUDAGraph=object,
        graph=capture,
        current_stream=lambda device=None: accelerator.current_stream(index_of(device)),
        default_stream=lambda device=None: Stream(stream_id=0, device_index=index_of(device), device_type=1),
        set_stream=lambda stream: accelerator.set_stream(stream),
    )
    import fakenccl

    fakenccl.install()


def _install_other(torch):
    """A PrivateUse1 device without float64, which stands for MPS, XPU and other devices besides CUDA."""

    def generator(device):
        index = device if isinstance(device, int) else torch.device(device or TYPE).index
        return _default_generators()[torch.accelerator.current_device_index() if index is None else index]

    module = types.ModuleType(f"torch.{TYPE}")
    vars(module).update(
        is_available=lambda: True,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        device_count=_lib.fakegpu_device_count,
        current_device=torch.accelerator.current_device_index,
        set_device=torch.accelerator.set_device_index,
        synchronize=torch.accelerator.synchronize,
        device=lambda d: torch.accelerator.device_index(d if isinstance(d, int) else torch.device(d).index),
        manual_seed_all=lambda seed: [g.manual_seed(seed) for g in _default_generators()],
        get_rng_state=lambda device=None: generator(device).get_state(),
        set_rng_state=lambda state, device=None: generator(device).set_state(state),
        get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
    )
    torch.utils.rename_privateuse1_backend(TYPE)
    torch._register_device_module(TYPE, module)
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)


if __name__ == "__main__":
    print(build())
