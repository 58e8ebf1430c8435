"""Encodes and decodes buckets of tensors on their device. These are the twins of the loops in `codec/`."""

import itertools
import struct
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from .._errors import note
from .._state._layout import Flat
from . import _transfer
from ._buckets import interleaved, padded
from ._compat import concatenated

_FLOATS = {"f32": torch.float32, "bf16": torch.bfloat16, "f16": torch.float16}
# The largest code of each codec with scales, and the bits of its largest scale.
_QUANTIZED = {"int8": (127, 0x7C01_0203), "int4": (7, 0x7E12_4923)}
_BLOCK, _SCALE_BYTES = 64, 4
PATCH_BLOCK_BYTES = _SCALE_BYTES + _BLOCK // 2
# The temporary copies of a bucket in float32 while it is subtracted and encoded.
_TEMPORARIES = 8
# A script may need more memory later, such as for a longer batch, so this fraction of what is free stays so.
_SPARED_FRACTION = 0.5


def has_twin(codec: str) -> bool:
    """Whether a device can compute a codec."""
    return codec in _FLOATS or codec in _QUANTIZED


def has_room(
    device: torch.device,
    sizes: list[int],
    copies: int,
    workers: int,
    work: str = "computes this worker's updates",
) -> bool:
    """Whether each of these workers can keep this many copies of buckets of these sizes on a device.

    If not, a note says that the CPU does the `work`.
    """
    if (free := _transfer.free_bytes(device)) is None:
        return False
    needed = copies * sum(sizes) + _TEMPORARIES * max(sizes)
    if is_full := workers * needed > (1 - _SPARED_FRACTION) * free:
        note(f"the CPU {work}, which is slower, because {device} cannot spare another {needed / 1e6:,.0f} MB")
    return not is_full


class Coding:
    """One codec for a bucket of tensors, with the layout of `Codec::planes_of_bucket`."""

    def __init__(self, codec: str, lengths: list[int]) -> None:
        self.codec, self.has_residual = codec, codec in _QUANTIZED
        paddings = [-length % _BLOCK if self.has_residual else 0 for length in lengths]
        self._lengths, self._paddings = lengths, paddings if any(paddings) else []
        self.blocks = (sum(lengths) + sum(paddings)) // _BLOCK
        if self.has_residual:
            self.nbytes = self.blocks * (_SCALE_BYTES + _BLOCK // (1 + (codec == "int4")))
        else:
            self.nbytes = sum(lengths) * _FLOATS[codec].itemsize

    def encode(self, flat: Tensor, residual: Tensor | None = None) -> tuple[Tensor, Tensor | None]:
        """Returns the bytes of `flat` plus any earlier residual, and the new one if the codec has any."""
        if not self.has_residual:
            return flat.to(_FLOATS[self.codec]).contiguous().view(torch.uint8), None
        flat = flat.float() if residual is None else residual + flat.float()
        blocks = padded(flat, self._lengths, self._paddings).view(-1, _BLOCK)
        scales, codes = _quantize(blocks, *_QUANTIZED[self.codec])
        residual, packed = self._unpadded(blocks - codes * scales), codes.view(torch.uint8).view(-1)
        if self.codec == "int4":
            packed = packed[0::2] & 0xF | packed[1::2] << 4
        return concatenated([scales.view(-1).view(torch.uint8), packed]), residual

    def decode(self, encoded: Tensor) -> Tensor:
        """Returns the elements, in the codec's own type or else in float32."""
        if not self.has_residual:
            return encoded.view(_FLOATS[self.codec])
        split = _SCALE_BYTES * self.blocks
        return self._dequantize(encoded[:split], encoded[split:])

    def decode_patch(self, patch: Tensor) -> Tensor:
        """Like `decode`, for int4 in which each block has its scale and then its codes."""
        blocks = patch.view(-1, PATCH_BLOCK_BYTES)
        return self._dequantize(
            blocks[:, :_SCALE_BYTES].reshape(-1).clone(), blocks[:, _SCALE_BYTES:].reshape(-1)
        )

    def _dequantize(self, scales: Tensor, packed: Tensor) -> Tensor:
        codes = packed.view(torch.int8)
        if self.codec == "int4":
            codes = torch.stack([codes << 4, codes], dim=1) >> 4
        return self._unpadded(codes.view(-1, _BLOCK) * scales.view(torch.float32).unsqueeze(1))

    def _unpadded(self, blocks: Tensor) -> Tensor:
        if not self._paddings:
            return blocks.view(-1)
        parts = torch.split(blocks.view(-1), interleaved(self._lengths, self._paddings))
        return concatenated(list(parts[::2]))


def _quantize(blocks: Tensor, code_max: int, scale_max_bits: int) -> tuple[Tensor, Tensor]:
    """Returns a column of scales, and the codes as int8."""
    largest = blocks.abs().amax(dim=1, keepdim=True)
    # A GPU would divide by a number by multiplying with its inverse, which rounds differently.
    scales = (largest / torch.full_like(largest, code_max)).clamp_(max=_float_of(scale_max_bits))
    scales = scales.where(scales >= torch.finfo(torch.float32).tiny, 0).where(largest.isfinite(), torch.nan)
    if code_max == _QUANTIZED["int4"][0]:
        scaled = (blocks / scales).clamp_(-code_max, code_max)
    else:
        inverses = scales.reciprocal()
        for _ in range(3):
            inverses.view(torch.int32).sub_((largest * inverses > code_max).int())
        scaled = blocks * inverses
    return scales, scaled.where(scales > 0, 0).round_().to(torch.int8)


def _float_of(bits: int) -> float:
    value: float = struct.unpack("<f", struct.pack("<I", bits))[0]
    return value


class OnDevice(NamedTuple):
    """Flat tensors that never change, by their starts in a flat buffer. Rust holds such residuals."""

    flats: dict[int, Tensor]

    def download(self) -> list[tuple[int, Flat]]:
        """Returns each tensor in float32, with its start."""
        copies = _transfer.download(list(self.flats.values()))
        return [(start, copy.float().numpy()) for start, copy in zip(self.flats, copies, strict=True)]

    def download_into(self, flat: Flat) -> None:
        """Overwrites their places in a buffer."""
        for start, piece in self.download():
            flat[start : start + len(piece)] = piece


def part_of(residual: OnDevice | Flat | None, place: slice, device: torch.device) -> Tensor | None:
    """Returns one bucket's part of a residual that Rust has returned."""
    if residual is None:
        return None
    if not isinstance(residual, OnDevice):
        return _transfer.uploaded(torch.from_numpy(residual[place]), device)
    if (own := residual.flats.get(place.start)) is not None and len(own) == place.stop - place.start:
        return own.to(device)
    # The script has converted some of its tensors, which has changed the buckets.
    return concatenated([flat.to(device) for flat in residual.flats.values()])[place]


def places_of(sizes: Sequence[int]) -> list[slice]:
    """Returns consecutive places of these sizes."""
    return list(itertools.starmap(slice, itertools.pairwise(itertools.accumulate(sizes, initial=0))))
