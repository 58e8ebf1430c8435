"""Returns freed memory to the operating system."""

import ctypes


def trim() -> None:
    """Releases the gaps that freed tensors have left in the heap. This needs glibc."""
    if (malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        malloc_trim(ctypes.c_size_t(0))
